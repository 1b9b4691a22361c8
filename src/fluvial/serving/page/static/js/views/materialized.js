// A materialized view: its SELECT, plan and lag, and its rows with a chart. A large one has an overview until a key is chosen.

import { getJson } from "../api.js";
import { columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { entitle, h, refresh, replace } from "../dom.js";
import { drawer } from "../drawer.js";
import { copyButton, takeAlong } from "../export.js";
import { integer, plural } from "../format.js";
import { joinKey, keyLabel } from "../keys.js";
import { Picker } from "../picker.js";
import { goTo, rangeBar, rangeOf, renewBounds, shifted } from "../range.js";
import { MOST_ROWS as ROWS_PER_KEY, spansOf } from "../resolution.js";
import { changed, go, link, settle } from "../router.js";
import { quoteName } from "../sql/words.js";
import { empty, failed, waiting } from "../states.js";
import { declaration, tableNamed, tables } from "../tables.js";
import { followZone } from "../zone-choice.js";
import { overviewRange } from "./overview-range.js";
import { chosenOrder, rankingStatement } from "./overview-statement.js";
import { Overview } from "./overview.js";
import { columnChoices, resolutionChoice, resolutionLabel, splitChoice, splitPosition, tableChoice, tableLink } from "./choices.js";
import { followChanges, followLag } from "./view-changes.js";
import { definitionOf, lineageOf, stepList } from "./view-plan.js";
import { chartOf, columnsOf, isReadByTime, listRows, numbersOf, queryOf, readRows, rowCell } from "./view-rows.js";
import { selectRows, unitsOf } from "./view-selection.js";

export const title = "Views";
export const isOffered = () => true;
export const mount = (root) => new MaterializedView(root);

const MOST_KEYS = 8;
const SHOWN_ROWS = 500;
// A view with more keys, or with more rows than are read of one key, is large.
const MOST_LISTED_KEYS = 1000;
const CHART_HEIGHT = 220;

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
    this.chart = h("div", { class: "chart" });
    this.answer = h("div", { class: "answer" }, this.rows, this.chart);
    this.overview = new Overview({ lines: this.stack.element, drawKeys: (keys, column, signal) => this.drawKeys(keys, column, signal) });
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
    if (this.known && !this.side.hasChildNodes()) replace(this.side, tableChoice(this.known, null));
    this.table = null;
    replace(this.liveMark);
    replace(this.lag);
    replace(this.body, failed(problem, () => this.update(this.params)));
  }

  async show(signal) {
    const { params } = this;
    const known = await tables();
    this.known = known;
    const { graph } = await declaration();
    const table = params.has("table") ? await tableNamed(params.get("table")) : [...known.values()].find(({ isDeclared }) => isDeclared);
    if (signal.aborted) return;
    if (!table) replace(this.body, empty("No views", "There is no view that you may read. To create the declared ones, run:", h("code", {}, "fluvial init")));
    else if (!params.has("table")) settle(tableLink(table));
    else {
      if (table !== this.table) this.useTable(table, known, graph);
      if (this.node) followLag(this.node, this.lag, signal);
      await this.showKeys(signal);
    }
  }

  useTable(table, known, graph) {
    this.table = table;
    followZone(table.zone);
    this.units = null;
    this.picker?.close();
    this.picker = table.key.length ? new Picker({ table: table.name, label: keyLabel(table.key), mayScan: true, noun: "keys", singular: "key", most: MOST_KEYS, onPick: (keys) => go(changed({ key: keys })) }) : null;
    entitle(table.name);
    replace(this.side, tableChoice(known, table), this.picker?.element ?? h("p", { class: "hint" }, "This view has no key."));
    this.node = graph?.find(({ kind, name }) => kind === "view" && name === table.name);
    const { sql, steps } = this.node ?? {};
    const definition = sql ? h("details", { open: true }, h("summary", {}, "SQL"), definitionOf(sql)) : null;
    const plan = steps ? h("details", {}, h("summary", {}, "How it is computed"), stepList(steps)) : null;
    const cql = table.cql ? h("details", { class: "cql" }, h("summary", {}, "Read it from Cassandra (CQL)"), h("div", {}, definitionOf(table.cql, "CQL that reads the view"), copyButton("Copy", table.cql))) : null;
    const titleline = h("div", { class: "titleline" }, h("h1", {}, table.name), replace(this.liveMark), replace(this.lag), this.node ? lineageOf(this.node, graph) : null);
    replace(this.head, titleline, definition, cql, plan, replace(this.toolbar));
  }

  async showKeys(signal) {
    const { table, params } = this;
    const keys = this.picker ? [...new Set(params.getAll("key"))].slice(0, MOST_KEYS) : [];
    this.picker?.mark(keys, seriesColours(keys));
    const range = table.time ? rangeOf(params) : {};
    this.range = range.from === undefined ? {} : range;
    if (keys.length) return this.showLiveRows(keys, signal);
    const { series, next } = this.picker ? await getJson("/v1/series", { table: table.name, limit: MOST_LISTED_KEYS }, signal) : { series: [] };
    const size = next ? "large" : this.isReadByKey() ? "by key" : await this.probe(signal);
    signal.throwIfAborted();
    const listed = series.map(({ key }) => joinKey(key));
    if (size === "small") return this.showLiveRows([], signal);
    if (size === "large" || listed.length > MOST_KEYS) return this.showOverview(series, signal);
    if (listed.length) return settle(changed({ key: listed }));
    return replace(this.body, empty("No rows yet", `The view ${table.name} has no rows. Publish events, and start the services:`, h("code", {}, "fluvial run")));
  }

  /** Another resolution of a small view can be large, or need keys. */
  isReadByKey() {
    return this.table.needs_key || (Boolean(this.picker) && this.table.resolutions.length > 1);
  }

  /** Whether the first rows of a view without keys are the ones to show: its newest, or those that it ranks highest. */
  hasMeaningfulStart() {
    return !this.picker && Boolean(this.table.time || this.table.order.length);
  }

  /** Whether the view is "small", "large", or can only be read "by key". Asking for the newest rows would read all of them. */
  async probe(signal) {
    if (this.hasMeaningfulStart()) return "small";
    try {
      const { next } = await getJson("/v1/query", { ...queryOf(this.table, [], this.range), limit: ROWS_PER_KEY }, signal);
      return next ? "large" : "small";
    } catch (problem) {
      // An API key with a prefix cannot read a whole view.
      if (this.picker && problem.status === 403) return "by key";
      throw problem;
    }
  }

  showOverview(series, signal) {
    const { table, params } = this;
    const order = chosenOrder(table, params.get("sort"));
    const { range, controls } = overviewRange(table, params, series);
    this.range = range;
    replace(this.body, this.overview.elements, table.needs_key ? null : takeAlong(queryOf(table, [], range)));
    this.overview.show({ table, order, range, listed: series.map(({ key }) => joinKey(key)) }, signal);
    this.showToolbar(table.time ? rangeBar(controls) : null, rankingStatement(table, order, range));
  }

  async showLiveRows(keys, signal) {
    const { table, known, params } = this;
    const readSelected = async () => {
      const selection = await selectRows(table, known, params, keys, signal);
      return { ...selection, answers: await this.read(selection.source, keys, selection.queried, signal) };
    };
    const [first, units] = await Promise.all([readSelected(), unitsOf(known.get(table.latest), keys, signal)]);
    signal.throwIfAborted();
    const { asked, source, resolutions } = first;
    this.units = units;
    replace(this.chart, this.stack.element, this.bars);
    replace(this.body, this.facts, this.answer, takeAlong(queryOf(source, keys, first.queried)));
    const { lines, shown } = this.showRows(keys, first);
    const isAll = first.range.from === undefined && resolutions.length < 2;
    const ranges = table.time ? rangeBar({ range: isAll ? { text: "all" } : asked, shown, presets: spansOf(resolutions) }) : null;
    const split = lines?.series.length > 1 && lines.labels.length > 1 ? splitChoice(lines.labels, params) : null;
    const allKeys = keys.length ? h("a", { href: changed({ key: null }) }, "Show all keys") : null;
    this.showToolbar(ranges, `FROM ${quoteName(source.name)} LIMIT 100`, resolutionChoice(first), isReadByTime(table) ? columnChoices(numbersOf(table), first.chosen) : null, split, allKeys);
    const show = (newer) => {
      const hasGrownLarge = !keys.length && newer.answers[0].next && !this.hasMeaningfulStart();
      if (hasGrownLarge || newer.source !== source) this.update(params);
      else renewBounds(this.toolbar, this.showRows(keys, newer).shown);
    };
    followChanges({ table: source.name, keys, mark: this.liveMark }, () => readSelected().then(show, (problem) => this.fail(problem, signal)), signal);
  }

  showToolbar(ranges, sql, ...controls) {
    const timeColumn = ranges ? h("span", { class: "unit" }, `Range of ${this.table.time}`) : null;
    replace(this.toolbar, timeColumn, ranges, controls, h("a", { href: link("sql", { sql }) }, "Filter and sort with SQL"));
  }

  /** Draw one column of the leading keys of an overview. Returns a note if the chart lacks older rows. */
  async drawKeys(keys, column, signal) {
    this.stack.element.hidden = true;
    const answers = await this.read(this.table, keys, this.range, signal);
    const drawn = numbersOf(this.table).some(({ name }) => name === column) ? [column] : null;
    this.drawLines(chartOf(this.table, listRows(this.table, answers), { isOfAllKeys: false, drawn }).lines, this.range);
    return answers.some(({ next }) => next) ? `at most the newest ${integer(ROWS_PER_KEY)} rows of each` : null;
  }

  async read(table, keys, range, signal) {
    const groups = keys.length ? keys.map((key) => [key]) : [[]];
    const answers = await Promise.all(groups.map((group) => readRows(table, { keys: group, range, limit: ROWS_PER_KEY }, signal)));
    signal.throwIfAborted();
    return answers;
  }

  /** Returns the time range on screen, or null. */
  drawLines(lines, range) {
    const { from = -Infinity, to } = range;
    const shown = to === undefined ? lines && { from: Math.max(from, lines.from), to: lines.to } : range;
    this.stack.element.hidden = !lines;
    if (!lines) return shown ?? null;
    const colours = seriesColours(lines.series.map(({ joined }) => joined));
    this.stack.show({ ...lines, from: shown.from, to: shown.to, colours, units: this.units, splitBy: splitPosition(lines.labels, this.params) });
    return shown;
  }

  /** Returns the `lines` of the chart, and the time range that is `shown`. Both may be missing. */
  showRows(keys, { source: table, answers, range, resolutions, columns: drawn }) {
    const rows = listRows(table, answers);
    if (!keys.length) this.picker?.expect(new Set(rows.map((row) => JSON.stringify(table.key.map((name) => row[name])))).size);
    const columns = columnsOf(table);
    const { lines, bars } = chartOf(table, rows, { isOfAllKeys: !keys.length, drawn });
    refresh(this.bars, bars);
    this.chart.hidden = !lines && !bars;
    const isPartial = answers.some(({ next }) => next);
    const ofKeys = keys.length ? ` of ${plural(keys.length, "chosen key")}` : "";
    const facts = [
      `${isPartial ? (isReadByTime(table) ? "The newest " : "The first ") : ""}${plural(rows.length, "row")}${ofKeys}${resolutions.length > 1 ? ` from ${resolutionLabel(table)}` : ""}`,
      rows.length > SHOWN_ROWS ? `${integer(SHOWN_ROWS)} are listed` : null,
      lines?.omitted ? `the chart has ${lines.series.length} of ${integer(lines.series.length + lines.omitted)} series${keys.length ? "" : ", those with the largest values"}` : null,
      isPartial ? "downloads have all rows" : null,
    ];
    const body = rows.slice(0, SHOWN_ROWS).map((row) => h("tr", {}, columns.map((column) => rowCell(row, column))));
    const list = dataTable("result", "Rows", columns.map(({ name, type }) => columnHead(name, type)), body);
    refresh(this.rows, ...list.children);
    refresh(this.facts, facts.filter(Boolean).join("; "));
    return { lines, shown: this.drawLines(lines, range) };
  }

  unmount() {
    this.asking?.abort();
    this.stack.close();
    this.picker?.close();
  }
}
