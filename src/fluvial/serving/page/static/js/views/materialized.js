// A materialized view: its SELECT, plan and lag, its rows, and a chart of them. They are read again when they change.

import { getJson } from "../api.js";
import { cell, columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { entitle, h, refresh, renew, replace } from "../dom.js";
import { drawer } from "../drawer.js";
import { copyButton, takeAlong } from "../export.js";
import { integer, plural } from "../format.js";
import { keyLabel } from "../keys.js";
import { follow } from "../live.js";
import { Picker } from "../picker.js";
import { goTo, rangeBar, rangeOf, shifted } from "../range.js";
import { changed, go, link, settle } from "../router.js";
import { empty, failed, waiting } from "../states.js";
import { declaration, tableNamed, tables } from "../tables.js";
import { rfc3339, zone } from "../time.js";
import { statusTags } from "./graph-node.js";
import { tableChoice, tableLink } from "./table-choices.js";
import { definitionOf, stepList, summarizeStrategy } from "./view-plan.js";
import { chartOf, columnsOf, isReadByTime, listRows } from "./view-rows.js";

export const title = "Views";
export const isOffered = (declared) => declared.views.length > 0;
export const mount = (root) => new MaterializedView(root);

const MOST_KEYS = 8;
const ROWS_PER_KEY = 2000;
const SHOWN_ROWS = 500;
const CHART_HEIGHT = 220;
// After this time, a change is in Cassandra, unless the sink lags.
const SETTLED_MS = 2000;
// Sorting a large view takes a while. The pause before the next read is at least so many times as long as the last one took.
const PAUSE_FACTOR = 5;
const LAG_INTERVAL_MS = 5000;

/** Links to the nodes of the graph that a view reads, and to the views that read it. */
function lineageOf(node, graph) {
  const linkTo = (other) => (other.kind === "view" ? h("a", { href: link("views", { table: other.name }) }, other.name) : (other.table ?? other.name));
  const list = (label, nodes) => (nodes.length ? h("span", {}, label, nodes.map((other, i) => [i ? ", " : " ", linkTo(other)])) : null);
  const inputs = node.inputs.map((input) => graph.find(({ id }) => id === input.node));
  const readers = graph.filter(({ kind, inputs: theirs }) => kind === "view" && theirs.some((input) => input.node === node.id));
  return h("p", { class: "facts lineage" }, list("Reads", inputs), list("Read by", readers));
}

class MaterializedView {
  constructor(root) {
    this.side = h("div", { class: "side" });
    this.head = h("header", { class: "viewhead" }, h("h1", {}, title));
    this.body = h("div", { class: "viewbody" });
    this.toolbar = h("div", { class: "toolbar" });
    this.liveMark = h("span", { class: "live off", role: "status" });
    this.stack = new ChartStack({ sync: "views", maxHeight: CHART_HEIGHT, onZoom: goTo, onShift: shifted });
    this.lag = h("span", { class: "tags" });
    this.facts = h("p", { class: "facts" });
    this.rows = dataTable("result", "Rows", [], []);
    this.bars = h("div");
    this.chart = h("div", { class: "chart" }, this.stack.element, this.bars);
    replace(root, h("div", { class: "split" }, drawer("Choose view and keys", this.side), h("div", { class: "pane workbench" }, this.head, this.body)));
  }

  async update(params) {
    this.asking?.abort();
    this.asking = new AbortController();
    this.params = params;
    const { signal } = this.asking;
    const waited = waiting(this.body, "Loading rows");
    await this.show(signal).catch((problem) => this.fail(problem, signal));
    waited();
  }

  fail(problem, signal) {
    if (signal.aborted) return;
    this.asking.abort();
    this.table = null;
    replace(this.liveMark);
    replace(this.lag);
    replace(this.body, failed(problem, () => this.update(this.params)));
  }

  async show(signal) {
    const { params } = this;
    const known = await tables();
    const { graph } = await declaration();
    const table = params.has("table") ? await tableNamed(params.get("table")) : [...known.values()].find(({ isView }) => isView);
    if (signal.aborted) return;
    if (!table) replace(this.body, empty("No views", "No declared view exists that you may read.", h("code", {}, "fluvial init")));
    else if (!table.isView || !params.has("table")) settle(tableLink(table));
    else {
      if (table !== this.table) this.useTable(table, known, graph);
      if (this.node) this.followLag(signal);
      await this.showKeys(signal);
    }
  }

  useTable(table, known, graph) {
    this.table = table;
    this.picker?.close();
    this.picker = table.key.length ? new Picker({ table: table.name, label: keyLabel(table.key), noun: "keys", singular: "key", most: MOST_KEYS, onPick: (keys) => go(changed({ key: keys })) }) : null;
    entitle(table.name);
    renew(this.side, tableChoice(known, table), this.picker?.element ?? h("p", { class: "hint" }, "This view has no key."));
    this.node = graph?.find(({ kind, name }) => kind === "view" && name === table.name);
    const { sql, steps } = this.node ?? {};
    const definition = sql ? h("details", { open: true }, h("summary", {}, "SQL"), definitionOf(sql)) : null;
    const plan = steps ? h("details", {}, h("summary", {}, `Plan: ${summarizeStrategy(steps)}`), stepList(steps)) : null;
    const cql = table.cql ? h("details", { class: "cql" }, h("summary", {}, "Read it with CQL"), h("div", {}, definitionOf(table.cql, "CQL that reads the view"), copyButton("Copy", table.cql))) : null;
    const titleline = h("div", { class: "titleline" }, h("h1", {}, table.name), replace(this.liveMark), replace(this.lag), this.node ? lineageOf(this.node, graph) : null);
    renew(this.head, titleline, definition, cql, plan, replace(this.toolbar));
  }

  async followLag(signal) {
    if (!document.hidden) {
      // The rows are useful without the lag, and the tab "Pipeline" reports the problem.
      const status = await getJson("/v1/pipeline", {}, signal).catch(() => null);
      if (!signal.aborted) refresh(this.lag, status ? statusTags(this.node, status) : h("span", { class: "tag" }, "lag unknown"));
    }
    if (!signal.aborted) setTimeout(() => this.followLag(signal), LAG_INTERVAL_MS);
  }

  async showKeys(signal) {
    const { table, params } = this;
    const keys = this.picker ? [...new Set(params.getAll("key"))].slice(0, MOST_KEYS) : [];
    const lacksKey = this.picker && !keys.length;
    this.picker?.mark(keys, seriesColours(keys));
    if (lacksKey && table.needs_key) return this.chooseKey(signal);
    this.range = table.time && params.has("from") ? rangeOf(params) : {};
    const { from, to } = this.range;
    const hasRange = from !== undefined;
    this.request = { table: table.name, key: keys, ...(hasRange ? { from: rfc3339(from), to: rfc3339(to), zone: zone() } : {}) };
    let answers;
    try {
      answers = await this.read(signal);
    } catch (problem) {
      // An API key with a prefix cannot read a whole table.
      if (lacksKey && problem.status === 403) return this.chooseKey(signal);
      throw problem;
    }
    replace(this.body, this.facts, h("div", { class: "answer" }, this.rows, this.chart), takeAlong(this.request));
    const shown = this.showRows(answers);
    const ranges = table.time ? rangeBar({ range: hasRange ? this.range : { text: "all" }, shown, presets: ["all"] }) : null;
    const allKeys = keys.length && !table.needs_key ? h("a", { href: changed({ key: null }) }, "Show all keys") : null;
    const timeColumn = table.time ? h("span", { class: "unit" }, `Range of ${table.time}`) : null;
    renew(this.toolbar, timeColumn, ranges, allKeys, h("a", { href: link("sql", { sql: `FROM "${table.name}" LIMIT 100` }) }, "Filter and sort with SQL"));
    return this.followChanges(signal);
  }

  async chooseKey(signal) {
    const first = await this.picker.first();
    if (signal.aborted) return;
    if (first) settle(changed({ key: first.joined }));
    else replace(this.body, empty("No rows yet", `The view ${this.table.name} has no rows. Publish events, and start the services:`, h("code", {}, "fluvial run")));
  }

  async read(signal) {
    const keys = this.request.key.length ? this.request.key : [null];
    const order = isReadByTime(this.table) ? "newest" : null;
    const answers = await Promise.all(keys.map((key) => getJson("/v1/query", { ...this.request, key, order, limit: ROWS_PER_KEY }, signal)));
    signal.throwIfAborted();
    return answers;
  }

  /** Returns the time range on screen, or null. */
  showRows(answers) {
    const { table } = this;
    const rows = listRows(table, answers);
    const columns = columnsOf(table);
    const { lines, bars } = chartOf(table, rows, { isOfAllKeys: !this.request.key.length });
    const shown = this.range.from === undefined ? (lines ?? null) : this.range;
    refresh(this.bars, bars);
    this.chart.hidden = !lines && !bars;
    this.stack.element.hidden = !lines;
    if (lines) this.stack.show({ ...lines, from: shown.from, to: shown.to, colours: seriesColours(lines.series.map(({ joined }) => joined)) });
    const isPartial = answers.some(({ next }) => next);
    const ofKeys = this.request.key.length ? ` of ${plural(this.request.key.length, "chosen key")}` : "";
    const facts = [
      `${isPartial ? (isReadByTime(table) ? "The newest " : "The first ") : ""}${plural(rows.length, "row")}${ofKeys}`,
      rows.length > SHOWN_ROWS ? `the table shows ${integer(SHOWN_ROWS)}` : null,
      lines?.omitted ? `the chart has ${lines.series.length} of ${integer(lines.series.length + lines.omitted)} series` : null,
      isPartial ? "downloads have all rows" : null,
    ];
    const body = rows.slice(0, SHOWN_ROWS).map((row) => h("tr", {}, columns.map(({ name, type }) => cell(type === "text" ? row[name]?.toString() : row[name], type))));
    const list = dataTable("result", "Rows", columns.map(({ name, type }) => columnHead(name, type)), body);
    refresh(this.rows, ...list.children);
    refresh(this.facts, facts.filter(Boolean).join("; "));
    return shown;
  }

  followChanges(signal) {
    let changedAt = 0;
    let timer = null;
    let pause = SETTLED_MS;
    const readAgain = async () => {
      const began = Date.now();
      await this.read(signal).then((answers) => this.showRows(answers), (problem) => this.fail(problem, signal));
      pause = Math.max(SETTLED_MS, PAUSE_FACTOR * (Date.now() - began));
      timer = changedAt > began - SETTLED_MS && !signal.aborted ? setTimeout(readAgain, pause) : null;
    };
    const onChange = () => {
      changedAt = Date.now();
      timer ??= setTimeout(readAgain, pause);
    };
    const onState = (state, problem) => {
      this.liveMark.className = `live ${state === "live" ? "on" : "off"}`;
      this.liveMark.title = problem?.message ?? "";
      replace(this.liveMark, { live: "Connected", waiting: "Reconnecting", off: "Not connected" }[state]);
      if (state === "live") onChange();
    };
    const unfollow = follow({ table: this.table.name, keys: this.request.key }, { onRow: onChange, onDelete: onChange, onGap: onChange, onPing() {}, onState });
    signal.addEventListener("abort", () => {
      clearTimeout(timer);
      unfollow();
    });
  }

  unmount() {
    this.asking?.abort();
    this.stack.close();
    this.picker?.close();
  }
}
