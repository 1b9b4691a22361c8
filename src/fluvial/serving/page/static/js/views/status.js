// Status: servers and services, the declared graph with its lag, and the ledger.

import { getJson } from "../api.js";
import { columnHead, dataTable } from "../cells.js";
import { h, refresh, replace } from "../dom.js";
import { Follower } from "../follower.js";
import { fixed, integer, plural, short } from "../format.js";
import { link } from "../router.js";
import { declaration } from "../tables.js";
import { clockTime, duration, instant, millis, zone } from "../time.js";
import { deadLetterTable } from "./dead-letters.js";
import { healthTag, rowsLink, tag, totalLag } from "./graph-node.js";
import { Graph } from "./graph.js";
import { ledgerTable } from "./ledger-table.js";

export const title = "Status";
export const isOffered = ({ graph }) => graph !== null;
const PAUSE_MS = 3000;
const MOST_COUNTED_ALERTS = 1000;
const ALERTS_WAIT_MS = 5000;
const COST_TITLES = ["CPU now, %", "CPU seconds", "Changed rows", "Worker's data, MiB"];
const FLOW_LEGEND =
  "Along a dashed arrow, rows are regrouped by another key. " +
  "Counts are those of the worker's last checkpoint, so they can be a little behind.";
const LEDGER_LEGEND =
  "Each record that was read from Kafka is counted once. Rejected ones are dead letters. A record counts as used even if a view " +
  "has left it out and reported that in a dead letter. Marks are fluvial's own records, such as those that advance the time.";
const PURPOSES = {
  kafka: "Holds the events",
  registry: "Holds the schemas of events",
  cassandra: "Serves the results",
  worker: "Computes the results",
  sink: "Writes the results to Cassandra",
  copier: "Reads external topics",
};

export function mount(root) {
  const body = h("div", { class: "viewbody" });
  const follower = new Follower(body);
  const head = h("header", { class: "viewhead" }, h("div", { class: "titleline" }, h("h1", {}, title), follower.mark));
  replace(root, h("div", { class: "page wide" }, head, follower.notice, body));
  const [summary, letters, views, flow, accounts] = Array.from({ length: 5 }, () => h("section"));
  let graph = null;

  function show({ status, nodes, firing }) {
    replace(body, summary, letters, views, flow, accounts);
    if (JSON.stringify(nodes) !== JSON.stringify(graph?.nodes)) {
      graph?.close();
      graph = new Graph(nodes);
      replace(flow, h("h2", {}, "Data flow"), h("p", { class: "facts" }, FLOW_LEGEND), graph.element);
    }
    const seconds = status.seconds_since_last;
    const rates = seconds ? `, with the rates of the last ${duration(seconds * 1000)}` : "";
    const observed = h("p", { class: "facts observed" }, `Observed at ${clockTime(millis(status.at))} ${zone()}${rates}`);
    refresh(summary, h("div", {}, verdict(status), alertCount(firing)), servers(status), observed);
    refresh(views, viewStates(status));
    refresh(letters, deadLetterTable(status.inspection.dead_letter_reasons, nodes));
    // Each view repeats the ledger of its tables.
    const ledger = h("details", {}, h("summary", {}, "Counts for each view"), ledgerTable(status));
    const records = h(
      "section",
      {},
      h("h2", {}, "What happened to the records"),
      h("p", { class: "facts" }, LEDGER_LEGEND),
      ledger,
    );
    refresh(accounts, storedTables(status, nodes), records);
    graph.show(status);
  }

  return {
    update: () => follower.follow({ loading: "Loading the status", pauseMs: PAUSE_MS, read, show }),
    unmount() {
      follower.stop();
      graph?.close();
    },
  };
}

/** `firing` is the number of firing alerts. It is null if they cannot be read: the status is needed most when Cassandra is down. */
async function read(signal) {
  const { graph, rules } = await declaration();
  const countAlerts = async () => {
    const limited = AbortSignal.any([signal, AbortSignal.timeout(ALERTS_WAIT_MS)]);
    return (await getJson("/v1/alerts", { state: "firing", limit: MOST_COUNTED_ALERTS }, limited)).alerts.length;
  };
  const [status, firing] = await Promise.all([
    getJson("/v1/status", {}, signal),
    rules.length ? countAlerts().catch(() => null) : 0,
  ]);
  return { status, nodes: graph ?? [], firing };
}

function alertCount(firing) {
  if (firing === null) return h("p", { class: "verdict warn alerted" }, "The alerts cannot be read.");
  const text = `${firing < MOST_COUNTED_ALERTS ? "" : "At least "}${plural(firing, "alert is", "alerts are")} firing`;
  return firing ? h("p", { class: "verdict bad alerted" }, h("a", { href: link("alerts", { state: "firing" }) }, text)) : null;
}

/** A summary: all is well, or a list of problems. */
function verdict(view) {
  if (!view.problems.length) return h("p", { class: "verdict ok" }, "No problems");
  const hasError = view.problems.some(({ level }) => level === "error");
  return h(
    "ul",
    { class: `verdict ${hasError ? "bad" : "warn"}` },
    view.problems.map(({ text }) => h("li", {}, sentence(text))),
  );
}

/** Capitalizes a first word, unless it is part of a name. Backticks enclose commands. */
function sentence(text) {
  const parts = text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1)).split("`");
  return parts.map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

function serverTag({ ok, is_slow: isSlow }) {
  if (isSlow) return tag("warning", "slow");
  return ok ? tag("ok", "up") : tag("bad", "down");
}

function servers(view) {
  const services = [...Map.groupBy(view.groups, ({ role }) => role)].map(([role, groups]) => ({
    name: role,
    ok: groups[0].members > 0,
    told: describeService(groups),
  }));
  return h(
    "p",
    { class: "servers" },
    [...view.servers, ...services].map((s) =>
      h("span", { title: PURPOSES[s.name] }, serverTag(s), h("strong", {}, s.name), h("span", { class: "unit" }, s.told)),
    ),
  );
}

function describeService(groups) {
  const { records, seconds } = totalLag(groups);
  const lag = `${short(records)} records${seconds ? ` (${duration(1000 * seconds)})` : ""}`;
  if (groups[0].members === 0) return records ? `not running, ${lag} waiting` : "not running";
  return `${plural(groups[0].members, "process", "processes")}, ${records ? `${lag} behind` : "up to date"}`;
}

function storedTables(view, nodes) {
  if (!view.stored_tables?.length) return null;
  const row = ({ name, rows }) => {
    const node = nodes.find(({ table }) => table === name);
    const readers = nodes.filter(({ inputs }) => inputs.some((input) => input.node === node?.id)).map((reader) => reader.name);
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: rowsLink(name) }, name)),
      h("td", { class: "n" }, integer(rows)),
      h("td", {}, node?.details),
      h("td", {}, readers.join(", ") || "–"),
    );
  };
  const titles = [columnHead("Table"), columnHead("Rows", "integer"), columnHead("Kind"), columnHead("Read by")];
  const tables = view.stored_tables.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return h(
    "section",
    {},
    h("h2", {}, "Tables"),
    h("p", { class: "facts" }, "The inputs that views read"),
    dataTable("stored", "Tables", titles, tables.map(row)),
  );
}

function viewStates(view) {
  if (!view.views.length) return null;
  const row = (health) => {
    const total = view.view_costs.find((cost) => cost.view === health.view)?.total;
    const figures = total
      ? [
          fixed(100 * total.recent_cores, 1),
          fixed(total.cpu_seconds, 2),
          integer(total.changed_rows),
          fixed(total.state_bytes / 2 ** 20, 2),
        ]
      : COST_TITLES.map(() => "–");
    const through = view.freshness.find((line) => line.view === health.view).complete_through;
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: link("views", { table: health.view }) }, health.view)),
      h("td", {}, healthTag(health)),
      h("td", { class: "time" }, through === null ? "unknown" : instant(1000 * Math.floor(millis(through) / 1000))),
      h("td", {}, health.state === "ok" ? "–" : (health.cause ?? "–")),
      figures.map((text) => h("td", { class: "n" }, text)),
    );
  };
  const titles = [
    ...["View", "State", `Has all events until (${zone()})`, "Waiting for"].map((text) => columnHead(text)),
    ...COST_TITLES.map((text) => columnHead(text, "integer")),
  ];
  const legend = h(
    "p",
    { class: "facts" },
    h(
      "span",
      {},
      "Views with a problem come first, then the busiest. Totals count since a view was built. For the cost of each step, run ",
      h("code", {}, "fluvial explain --analyze"),
    ),
  );
  return h(
    "section",
    {},
    h("h2", {}, "Views"),
    legend,
    dataTable("costs", "States and costs of views", titles, view.views.map(row)),
  );
}
