// The alerts of all rules, each with a link to the rows of its view.

import { getJson } from "../api.js";
import { h, replace } from "../dom.js";
import { number, plural } from "../format.js";
import { compareKeys, keyLabel, splitKey } from "../keys.js";
import { changed } from "../router.js";
import { rangeBar, rangeOf } from "../range.js";
import { empty, failed, waiting } from "../states.js";
import { tables } from "../tables.js";
import { HOUR, MINUTE, SECOND, YEAR, duration, instant, rfc3339, zone } from "../time.js";
import { select, tableLink } from "./choices.js";

export const title = "Alerts";
export const isOffered = ({ rules }) => rules.length > 0;
const PRESETS = ["24h", "7d", "30d", "1y"];
const MOST = 1000;
const NULL_PART = "%00";

export function mount(root) {
  const head = h("header", { class: "viewhead" });
  const body = h("div", { class: "viewbody" });
  replace(root, h("div", { class: "page" }, head, body));
  let asking = null;

  async function update(params) {
    asking?.abort();
    asking = new AbortController();
    const { signal } = asking;
    const waited = waiting(body, "Loading alerts");
    try {
      await show(params, signal);
    } catch (problem) {
      if (!signal.aborted) replace(body, failed(problem, () => update(params)));
    } finally {
      waited();
    }
  }

  async function show(params, signal) {
    const range = rangeOf(params, "30d");
    const to = range.to ?? (await newest(signal));
    const from = range.from ?? to - Math.min(range.span, YEAR);
    const rule = params.get("rule");
    const state = params.get("state");
    const ask = async (more) => (await getJson("/v1/alerts", { rule, key: params.get("key"), limit: MOST, ...more }, signal)).alerts;
    const bounds = { from: rfc3339(from), to: rfc3339(to) };
    // Other alerts must not push these beyond the limit, and only a range that the user has chosen hides a firing one.
    const sought = state || "firing";
    const answers = await Promise.all([ask(bounds), ask({ state: sought, ...(range.isDefault && sought === "firing" ? {} : bounds) })]);
    const known = await tables();
    if (signal.aborted) return;
    const distinct = new Map(answers.flat().map((row) => [JSON.stringify([row.rule, row.key, row.window_start]), row]));
    const all = [...distinct.values()].map((row) => ({ ...row, at: Date.parse(row.window_start), end: Date.parse(row.window_end) }));
    const rows = all.filter((row) => !state || row.state === state).sort((a, b) => b.at - a.at || compareKeys([a.rule, a.key], [b.rule, b.key]));
    const rules = [...new Set([...all.map((row) => row.rule), ...(rule ? [rule] : [])])].sort();
    drawHead({ range, from, to, rule, state, rules });
    const most = answers.slice(state ? 1 : 0).every((alerts) => alerts.length < MOST) ? "" : `; only the newest ${MOST} of this range are included`;
    const beyond = rows.some((row) => row.at < from || row.at >= to) ? ", and firing alerts of any time" : "";
    if (rows.length) replace(body, h("div", { class: "scroll" }, table(rows, known)), h("p", { class: "facts" }, `${plural(rows.length, "alert")}, ${rows.filter((r) => r.state === "firing").length} firing, ${instant(from)} – ${instant(to)} ${zone()}${beyond}${most}`));
    else replace(body, empty("No alerts in this range", all.length ? `Of ${plural(all.length, "alert")} from ${instant(from)} to ${instant(to)} ${zone()} none is ${state}${most}.` : `There are no alerts from ${instant(from)} to ${instant(to)} ${zone()}.`, h("a", { class: "button", href: changed({ span: "1y", from: null, to: null, rule: null, state: null }) }, "Show a whole year")));
  }

  function drawHead({ range, from, to, rule, state, rules }) {
    const filter = (label, name, now, values) => select(label, name, now ?? "", [["", "all"], ...values.map((value) => [value, value])]);
    replace(head, h("div", { class: "titleline" }, h("h1", {}, "Alerts")), h("div", { class: "toolbar" }, rangeBar({ range, shown: { from, to }, presets: PRESETS }), filter("Rule", "rule", rule, rules), filter("State", "state", state, ["firing", "resolved", "withdrawn", "suppressed"])));
  }

  return { update, unmount: () => asking?.abort() };
}

/** The end of the hour of the newest alert, so that the page is not empty if all alerts are old; now if that is unknown. */
async function newest(signal) {
  const now = Math.ceil(Date.now() / MINUTE) * MINUTE;
  try {
    const { series } = await getJson("/v1/series", { table: "alerts", limit: 1000 }, signal);
    const last = series.map((one) => Date.parse(one.last_seen)).filter((t) => !Number.isNaN(t));
    return last.length ? Math.max(...last) + HOUR : now;
  } catch (problem) {
    if (problem.name === "AbortError" || problem.status === 401) throw problem;
    return now;
  }
}

function table(rows, known) {
  return h(
    "table",
    { class: "alerts" },
    h("thead", {}, h("tr", {}, ["State", "Rule", "Key", `Time (${zone()})`].map((t) => h("th", { scope: "col" }, t)), ["Value", "Bound", "Peak"].map((t) => h("th", { scope: "col", class: "n" }, t)), h("th", { scope: "col" }, "Resolved at"))),
    h("tbody", {}, rows.map((alert) => row(alert, known))),
  );
}

const toSecond = (ms) => instant(Math.floor(ms / SECOND) * SECOND);

function row(alert, known) {
  const length = alert.end - alert.at;
  const over = Date.parse(alert.resolved_at);
  const source = known.get(alert.pipeline);
  const keyNames = hasViewKey(source, alert.key) ? h("small", { class: "unit" }, ` ${keyLabel(source.key)}`) : null;
  // Alerts on silence have no measure; their values are seconds.
  const figure = (n) => (alert.measure ? number(n) : duration(1000 * n));
  return h(
    "tr",
    {},
    h("td", {}, h("span", { class: `tag ${alert.state}` }, alert.state), alert.severity ? h("small", { class: "unit" }, ` ${alert.severity}`) : null),
    h("td", {}, alert.rule),
    h("td", {}, h("a", { href: chartOf(alert, known) }, keyLabel(alert.key ? splitKey(alert.key) : [])), keyNames),
    h("td", {}, toSecond(alert.at), length ? h("small", { class: "unit" }, ` ${duration(length)}`) : null),
    h("td", { class: "n main" }, `${alert.measure || "silence"} ${figure(alert.value)}`),
    h("td", { class: "n" }, figure(alert.bound)),
    h("td", { class: "n" }, figure(alert.peak)),
    h("td", {}, Number.isNaN(over) ? "–" : [toSecond(over), h("small", { class: "unit" }, ` after ${duration(over - alert.at)}`)]),
  );
}

/** Whether the key of an alert selects its rows in a view. */
function hasViewKey(table, key) {
  if (!table || !key || key.includes(NULL_PART)) return false;
  return splitKey(key).length === table.key.length && !table.key.includes(table.time);
}

/** The rows of an alert's key; in a time series, those around its time. */
function chartOf({ key, pipeline: view, at, resolved_at: resolved }, known) {
  const table = known.get(view);
  if (!table) return null;
  const around = Math.max(HOUR, 30 * table.step_ms);
  // Rounded to minutes for readable URLs.
  const even = (ms) => rfc3339(Math.round(ms / MINUTE) * MINUTE);
  const range = table.step_ms ? { from: even(at - around), to: even(Math.max(at, Date.parse(resolved) || 0) + around / 2) } : {};
  return tableLink(table, { key: hasViewKey(table, key) ? key : null, ...range });
}
