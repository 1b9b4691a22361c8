// The alerts of all rules, each with the row that makes it fire, and a link to its view.

import { getJson } from "../api.js";
import { columnHead, dataTable } from "../cells.js";
import { h, refresh, replace } from "../dom.js";
import { Follower } from "../follower.js";
import { plural } from "../format.js";
import { compareKeys, joinKey, keyLabel } from "../keys.js";
import { rangeBar, rangeOf } from "../range.js";
import { changed, parameter } from "../router.js";
import { empty } from "../states.js";
import { declaration, tables } from "../tables.js";
import { HOUR, MINUTE, SECOND, YEAR, duration, instant, rfc3339, zone } from "../time.js";
import { valueText } from "../values.js";
import { hasViewKey, keyOfAlert, readAlertRows } from "./alert-rows.js";
import { select, tableLink } from "./choices.js";
import { columnsOf } from "./view-rows.js";

export const title = "Alerts";
export const isOffered = ({ rules }) => rules.length > 0;
const PRESETS = ["24h", "7d", "30d", "1y"];
const STATES = ["firing", "resolved", "withdrawn", "suppressed"];
const MOST = 1000;
const PAUSE_MS = 3 * SECOND;

export function mount(root) {
  const toolbar = h("div", { class: "toolbar" });
  const list = h("div");
  const body = h("div", { class: "viewbody" });
  const follower = new Follower(body);
  const head = h("header", { class: "viewhead" }, h("div", { class: "titleline" }, h("h1", {}, title), follower.mark), toolbar);
  replace(root, h("div", { class: "page" }, head, follower.notice, body));
  const show = (data) => {
    refresh(toolbar, drawControls(data));
    refresh(list, drawAlerts(data));
    replace(body, list);
  };
  return {
    update: (params) =>
      follower.follow({ loading: "Loading alerts", pauseMs: PAUSE_MS, read: (signal) => read(params, signal), show }),
    unmount: () => follower.stop(),
  };
}

async function read(params, signal) {
  const range = rangeOf(params, "30d");
  const [known, { rules }, to] = await Promise.all([tables(), declaration(), range.to ?? findEnd(signal)]);
  const from = range.from ?? to - Math.min(range.span, 100 * YEAR);
  const rule = params.get("rule");
  const state = parameter(params, "state", (text) => STATES.find((one) => one === text), "the state of an alert");
  const ask = async (more) =>
    (await getJson("/v1/alerts", { rule, key: params.get("key"), limit: MOST, ...more }, signal)).alerts;
  const bounds = { from: rfc3339(from), to: rfc3339(to) };
  // Other alerts must not push these beyond the limit, and only a range that the user has chosen hides a firing one.
  const sought = state ?? "firing";
  const answers = await Promise.all([
    ask(bounds),
    ask({ state: sought, ...(range.isDefault && sought === "firing" ? {} : bounds) }),
  ]);
  const distinct = new Map(answers.flat().map((alert) => [JSON.stringify([alert.rule, alert.key, alert.window_start]), alert]));
  const all = [...distinct.values()].map((alert) => ({ ...alert, at: Date.parse(alert.window_start) }));
  const alerts = all.filter((alert) => !state || alert.state === state);
  alerts.sort((a, b) => b.at - a.at || compareKeys([a.rule, a.key], [b.rule, b.key]));
  const rows = await readAlertRows(alerts, known, signal);
  return {
    range,
    from,
    to,
    rule,
    state,
    known,
    alerts: alerts.map((alert) => ({ ...alert, row: rows.get(alert) })),
    rules: [...new Set([...rules, ...all.map((alert) => alert.rule), ...(rule ? [rule] : [])])].sort(),
    total: all.length,
    isPartial: answers.slice(state ? 1 : 0).some(({ length }) => length >= MOST),
  };
}

/** The end of the hour of the newest alert, so that the page is not empty if all alerts are old; now if that is unknown. */
async function findEnd(signal) {
  const { series } = await getJson("/v1/series", { table: "alerts", limit: 1000 }, signal).catch(() => ({ series: [] }));
  const hours = series.map((one) => Date.parse(one.last_seen)).filter((time) => !Number.isNaN(time));
  return hours.length ? Math.max(...hours) + HOUR : Math.ceil(Date.now() / HOUR) * HOUR;
}

function drawControls({ range, from, to, rule, state, rules }) {
  const filter = (label, name, value, values) =>
    select(label, name, value ?? "", [["", "all"], ...values.map((one) => [one, one])]);
  return [
    rangeBar({ range, shown: { from, to }, presets: PRESETS }),
    filter("Rule", "rule", rule, rules),
    filter("State", "state", state, STATES),
  ];
}

function drawAlerts({ alerts, known, from, to, state, total, isPartial }) {
  const period = `from ${instant(from)} to ${instant(to)} ${zone()}`;
  const limit = isPartial ? `; only the newest ${MOST} of this range are included` : "";
  if (!alerts.length) {
    const text = total ? `Of ${plural(total, "alert")} ${period} none is ${state}${limit}.` : `There are no alerts ${period}.`;
    const year = changed({ span: "1y", from: null, to: null, rule: null, state: null });
    return empty("No alerts in this range", text, h("a", { class: "button", href: year }, "Show a whole year"));
  }
  const firing = alerts.filter((alert) => alert.state === "firing").length;
  const beyond = alerts.some(({ at }) => at < from || at >= to) ? ", and firing alerts of any time" : "";
  const heads = ["State", "Rule", "Key", `Time (${zone()})`, "Why", "Resolved at"].map((text) => columnHead(text));
  return [
    h("p", { class: "facts" }, `${plural(alerts.length, "alert")}, ${firing} firing, ${period}${beyond}${limit}`),
    dataTable(
      "alerts",
      "Alerts",
      heads,
      alerts.map((alert) => drawAlert(alert, known.get(alert.pipeline))),
    ),
  ];
}

const toSecond = (ms) => instant(Math.floor(ms / SECOND) * SECOND);
const aside = (text) => h("small", { class: "unit" }, ` ${text}`);

function drawAlert(alert, view) {
  const length = Date.parse(alert.window_end) - alert.at;
  const end = Date.parse(alert.resolved_at);
  const label = keyLabel(alert.key || view?.key.length ? keyOfAlert(alert) : []);
  return h(
    "tr",
    {},
    h("td", {}, h("span", { class: `tag ${alert.state}` }, alert.state), alert.severity ? aside(alert.severity) : null),
    h("td", { class: "main" }, alert.rule),
    h("td", { class: "text" }, view ? h("a", { href: chartLink(alert, view) }, label) : label),
    h("td", { class: "time" }, toSecond(alert.at), length ? aside(duration(length)) : null),
    h("td", { class: "why" }, explain(alert, view)),
    h("td", { class: "time" }, Number.isNaN(end) ? null : [toSecond(end), aside(`after ${duration(end - alert.at)}`)]),
  );
}

/** What the alert has reported when it fired, and the other columns of its row as they are now. */
function explain({ measure, value, bound, peak, row }, view) {
  const pair = (name, text) => h("span", {}, h("span", { class: "unit" }, name), ` ${text}`);
  // The alerts on silence that earlier releases have stored have no measure. Their values are seconds.
  const figure = (number) => (measure ? valueText(number, { type: "number" }) : duration(SECOND * number));
  const isCountOfOne = measure === "rows" && value === 1;
  const reported = [
    [isCountOfOne ? null : measure || "silence", value],
    ["bound", bound],
    ["peak", peak],
  ];
  const figures = reported
    .filter(([name, number]) => name && number !== null)
    .map(([name, number]) => pair(name, figure(number)));
  const columns = row ? columnsOf(view).filter(({ name }) => !view.key.includes(name)) : [];
  const isRepeated = (column) => column.name === measure && valueText(row[column.name], column) === figure(value);
  const values = columns
    .filter((column) => !isRepeated(column))
    .map((column) => {
      return pair(column.name === measure ? `${measure} now` : column.name, valueText(row[column.name], column));
    });
  return figures.length || values.length ? [figures, values] : h("span", { class: "unit" }, "The view had a row with this key.");
}

/** The rows of an alert's key; in a time series, those around its time. */
function chartLink(alert, view) {
  const around = Math.max(HOUR, 30 * view.step_ms);
  // Rounded to minutes for readable addresses.
  const round = (ms) => rfc3339(Math.round(ms / MINUTE) * MINUTE);
  const end = Math.max(alert.at, Date.parse(alert.resolved_at) || 0);
  const range = view.step_ms ? { from: round(alert.at - around), to: round(end + around / 2) } : {};
  return tableLink(view, { key: hasViewKey(view, alert) ? joinKey(keyOfAlert(alert)) : null, ...range });
}
