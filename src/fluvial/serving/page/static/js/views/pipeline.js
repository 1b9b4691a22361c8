// Pipeline: servers and services, the declared graph with its lag and repairs, and the ledger.

import { getJson } from "../api.js";
import { columnHead, dataTable } from "../cells.js";
import { h, refresh, replace } from "../dom.js";
import { fixed, integer, plural, short } from "../format.js";
import { failed, loading } from "../states.js";
import { declaration } from "../tables.js";
import { clockTime, duration, instant, millis, zone } from "../time.js";
import { LATE_SECONDS, rowsLink, totalLag } from "./graph-node.js";
import { Graph } from "./graph.js";
import { ledgerTable } from "./ledger-table.js";

export const title = "Pipeline";
export const isOffered = ({ graph }) => graph !== null;
const EVERY_MS = 3000;

export function mount(root) {
  const head = h("header", { class: "viewhead" });
  const body = h("div", { class: "viewbody" });
  replace(root, h("div", { class: "page wide" }, head, body));
  const asking = new AbortController();
  const summary = h("div");
  const accounts = h("section");
  let graph = null;
  let timer = null;
  let last = null;
  let failure = null;

  async function look() {
    clearTimeout(timer);
    try {
      if (!body.hasChildNodes()) replace(body, loading("Loading the pipeline"));
      const [view, declared] = await Promise.all([getJson("/v1/pipeline", {}, asking.signal), declaration()]);
      if (asking.signal.aborted) return;
      if (!last) createSections(declared.graph ?? []);
      last = view;
      failure = null;
      show(view);
    } catch (problem) {
      if (asking.signal.aborted) return;
      fail(problem);
      if (problem.status === 401) return;
    }
    // No requests while the page is in the background.
    timer = setTimeout(() => (document.hidden ? document.addEventListener("visibilitychange", look, { once: true }) : look()), EVERY_MS);
  }

  /** Without a response, the last state stays on screen. An error of the API is shown once, not after each request. */
  function fail(problem) {
    if (last && !problem.status) {
      mark(false, `No response; state of ${clockTime(millis(last.at))} ${zone()}`);
      return;
    }
    last = null;
    mark(false, `Failed at ${clockTime(Date.now())} ${zone()}, retrying`);
    if (failure !== problem.message) replace(body, failed(problem, look));
    failure = problem.message;
  }

  function mark(good, text) {
    refresh(head, h("div", { class: "titleline" }, h("h1", {}, "Pipeline"), h("span", { class: good ? "live on" : "live off", role: "status" }, text)));
  }

  function createSections(nodes) {
    graph?.close();
    graph = new Graph(nodes);
    const legend = h("p", { class: "facts" }, "Dashed edges are repartitions. Rows, and the late events to repair, are counted as of the latest checkpoints.");
    replace(body, summary, h("section", {}, h("h2", {}, "Graph"), legend, graph.element), accounts);
  }

  function show(view) {
    const seconds = view.seconds_since_last;
    mark(true, `${clockTime(millis(view.at))} ${zone()}${seconds ? `, rates of the last ${duration(seconds * 1000)}` : ""}`);
    refresh(summary, verdict(view), servers(view));
    const legend = h("p", { class: "facts" }, "What happened to each record, as of the latest checkpoints: records = ticks + aggregated + duplicates + late + dead-lettered");
    refresh(accounts, storedTables(view, graph.nodes), freshness(view), viewCosts(view), h("section", {}, h("h2", {}, "Ledger"), legend, ledgerTable(view)), watermarks(view));
    graph.show(view);
  }

  return {
    update: look,
    unmount() {
      asking.abort();
      graph?.close();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", look);
    },
  };
}

/** A summary: all is well, or a list of problems. */
function verdict(view) {
  const away = view.servers.filter((s) => !s.ok).map((s) => `${s.name}: ${s.told}`);
  const wrong = view.ledger.filter((line) => !line.adds_up).map((line) => `the ledger of ${line.pipeline} does not add up: run fluvial audit`);
  const idle = [...new Set(view.groups.filter((g) => g.members === 0).map((g) => `no ${g.role} is running: start fluvial run or fluvial ${g.role}`))];
  const slow = [...Map.groupBy(view.groups, ({ role }) => role).values()].flatMap(behind);
  const bad = [...away, ...wrong];
  const lost = view.ledger.filter((line) => line.unrepairable).map((line) => `${plural(line.unrepairable, "late event")} of ${line.pipeline} cannot be repaired: run fluvial audit`);
  const incomplete = (view.incomplete_views ?? []).map((line) => `view ${line.view} is incomplete: run fluvial doctor`);
  const stale = (view.freshness ?? []).filter((line) => line.waiting_for && age(view, line) > 1000 * LATE_SECONDS).map((line) => `view ${line.view} waits for ${line.waiting_for}`);
  const paused = (view.paused_views ?? []).map((line) => `view ${line.view} is paused: ${line.reason}`);
  const warn = [...paused, ...incomplete, ...stale, ...idle, ...slow, ...lost];
  if (!bad.length && !warn.length) return h("p", { class: "verdict ok" }, "All servers respond, the ledger adds up, the lag is low.");
  return h("ul", { class: `verdict ${bad.length ? "bad" : "warn"}` }, [...bad, ...warn].map((text) => h("li", {}, text[0].toUpperCase() + text.slice(1))));
}

/** One line for a running group with lag, with the topic that has the highest lag. */
function behind(groups) {
  const late = groups.filter((g) => g.members > 0 && (g.lag_seconds ?? 0) > LATE_SECONDS).sort((a, b) => b.lag_seconds - a.lag_seconds);
  if (!late.length) return [];
  const more = late.length > 1 ? ` and ${plural(late.length - 1, "more topic")}` : "";
  return [`the ${late[0].role} is ${duration(late[0].lag_seconds * 1000)} behind in ${late[0].topic}${more}`];
}

function servers(view) {
  const services = [...Map.groupBy(view.groups, ({ role }) => role)].map(([role, groups]) => ({ name: role, ok: groups[0].members > 0, told: describeService(groups) }));
  return h("p", { class: "servers" }, [...view.servers, ...services].map((s) => h("span", {}, h("span", { class: `tag ${s.ok ? "ok" : "bad"}` }, s.ok ? "up" : "down"), h("strong", {}, s.name), h("span", { class: "unit" }, s.told))));
}

function describeService(groups) {
  const { records, seconds } = totalLag(groups);
  const lag = `${short(records)} records${seconds ? ` (${duration(1000 * seconds)})` : ""}`;
  if (groups[0].members === 0) return records ? `not running, ${lag} waiting` : "not running";
  return `${plural(groups[0].members, "member")}, ${records ? `${lag} behind` : "caught up"}`;
}

function storedTables(view, nodes) {
  if (!view.stored_tables?.length) return null;
  const row = ({ name, rows }) => {
    const node = nodes.find(({ table }) => table === name);
    const readers = nodes.filter(({ inputs }) => inputs.some((input) => input.node === node?.id)).map((reader) => reader.name);
    return h("tr", {}, h("th", { scope: "row" }, h("a", { href: rowsLink(name) }, name)), h("td", { class: "n" }, integer(rows)), h("td", {}, node?.details), h("td", {}, readers.join(", ") || "–"));
  };
  const titles = [columnHead("Table"), columnHead("Rows", "integer"), columnHead("Kind"), columnHead("Read by")];
  const tables = view.stored_tables.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return h("section", {}, h("h2", {}, "Tables"), h("p", { class: "facts" }, "The rows that views see, as of the latest checkpoints"), dataTable("stored", "Tables", titles, tables.map(row)));
}

const age = (view, line) => (line.complete_through === null ? null : Math.max(0, millis(view.at) - millis(line.complete_through)));

function freshness(view) {
  if (!view.freshness?.length) return null;
  const row = (line) => {
    const isKnown = line.complete_through !== null;
    return h("tr", {}, h("td", {}, line.view), h("td", {}, isKnown ? instant(millis(line.complete_through)) : "unknown"), h("td", {}, line.waiting_for ?? "–"));
  };
  const titles = ["View", `Complete through (${zone()})`, "Waiting for"].map((text) => h("th", { scope: "col" }, text));
  return h(
    "section",
    { class: "freshness" },
    h("h2", {}, "Freshness"),
    h("p", { class: "facts" }, "All that was acknowledged before this time is in the table of the view"),
    h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, titles)), h("tbody", {}, view.freshness.map(row)))),
  );
}

function viewCosts(view) {
  if (!view.view_costs?.length) return null;
  const row = ({ view: name, total }) => {
    const figures = [fixed(100 * total.recent_cores, 1), fixed(total.cpu_seconds, 2), integer(total.changed_rows), fixed(total.state_bytes / 2 ** 20, 2)];
    return h("tr", {}, h("th", { scope: "row" }, name), figures.map((text) => h("td", { class: "n" }, text)));
  };
  const titles = [columnHead("View"), ...["% of a core", "CPU seconds", "Changed rows", "State, MiB"].map((text) => columnHead(text, "integer"))];
  const legend = h("p", { class: "facts" }, "The load of the last minute, and totals since each view was built. For its steps, run fluvial explain --analyze");
  return h("section", {}, h("h2", {}, "Costs"), legend, dataTable("costs", "Costs of views", titles, view.view_costs.map(row)));
}

function watermarks(view) {
  if (!view.watermarks.length) return null;
  const row = (w) =>
    h("tr", {}, h("td", {}, w.topic), h("td", { class: "n" }, w.partition), h("td", {}, w.watermark !== null ? instant(millis(w.watermark)) : "none yet"), h("td", { class: "n" }, w.lag_seconds === null ? "–" : duration(w.lag_seconds * 1000)));
  const worst = view.watermarks.reduce((most, w) => Math.max(most, w.lag_seconds ?? 0), 0);
  return h(
    "section",
    {},
    h("h2", {}, "Event time"),
    h("p", { class: "facts" }, `Watermarks of the source partitions; the slowest is ${duration(worst * 1000)} behind the clock`),
    h("details", {}, h("summary", {}, `${integer(view.watermarks.length)} partitions`), h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Topic"), h("th", { scope: "col", class: "n" }, "Partition"), h("th", { scope: "col" }, `Watermark (${zone()})`), h("th", { scope: "col", class: "n" }, "Behind the clock"))), h("tbody", {}, view.watermarks.map(row))))),
  );
}
