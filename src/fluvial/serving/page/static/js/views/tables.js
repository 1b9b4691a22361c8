// The results of a pipeline with windows, at ?view=tables: series over time, with the columns, rollups and rankings that its declaration has.

import { getJson } from "../api.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { entitle, h, refresh, renew, replace, say } from "../dom.js";
import { drawer } from "../drawer.js";
import { takeAlong } from "../export.js";
import { plural } from "../format.js";
import { keyLabel, splitKey } from "../keys.js";
import { lateNote } from "../late-note.js";
import { Picker } from "../picker.js";
import { goTo, rangeBar, rangeOf, renewBounds, shifted } from "../range.js";
import { defaultSpan, rollupsWith, spansOf } from "../resolution.js";
import { changed, go, settle } from "../router.js";
import { load, rowCount, unitsOf } from "../series-data.js";
import { empty, failed, waiting } from "../states.js";
import { hasHistory, tableNamed, tables } from "../tables.js";
import { HOUR, duration, instant, rfc3339, zone } from "../time.js";
import { followZone } from "../zone-choice.js";
import { highlightItem } from "./ranking.js";
import { chosenColumns, columnChoices, resolutionChoice, splitChoice, splitPosition, tableChoice, tableLink } from "./table-choices.js";
import { followRows } from "./table-live.js";
import { partsSection, rowsTable, sectionsOf } from "./table-sections.js";

export const title = "Pipelines";
export const isOffered = (declared) => declared.tables.length > 0 || !declared.views.length;
export const mount = (root) => new TableView(root);

const MOST = 8;

/** The first declared table that has rows; null if none is declared. */
async function firstTable(known, signal) {
  const listed = [...known.values()].filter(({ isDeclared }) => isDeclared).sort((a, b) => a.isView - b.isView || hasHistory(b) - hasHistory(a));
  for (const table of listed) if ((await getJson("/v1/series", { table: table.name, limit: 1 }, signal)).series.length) return table;
  return listed[0] ?? null;
}

class TableView {
  constructor(root) {
    this.side = h("div", { class: "side" });
    this.head = h("header", { class: "viewhead" }, h("h1", {}, title));
    this.body = h("div", { class: "viewbody" });
    this.liveMark = h("span", { class: "live off", role: "status" });
    this.stack = new ChartStack({ sync: "tables", onZoom: goTo, onShift: shifted });
    this.sections = h("div", { class: "sections", onpointerover: highlightItem, onpointerleave: highlightItem, onfocusin: highlightItem });
    this.rowList = h("div");
    this.rows = h("details", { class: "rowsbox", ontoggle: () => this.showRows() }, h("summary", {}, "Rows"), this.rowList);
    this.foot = h("div");
    replace(root, h("div", { class: "split" }, drawer("Choose pipeline and series", this.side), h("div", { class: "pane" }, this.head, this.body)));
  }

  async update(params) {
    this.asking?.abort();
    this.asking = new AbortController();
    const { signal } = this.asking;
    this.params = params;
    replace(this.liveMark);
    const waited = waiting(this.body, "Loading rows");
    try {
      this.known = await tables();
      if (!signal.aborted) await (params.has("table") ? this.showTable(signal) : this.chooseTable(signal));
    } catch (problem) {
      if (signal.aborted) return;
      this.data = null;
      if (this.known && !this.picker) renew(this.side, tableChoice(this.known, this.known.get(params.get("table"))));
      replace(this.body, failed(problem, () => this.retry()));
    } finally {
      waited();
    }
  }

  retry() {
    if (this.picker?.problem) this.picker.load();
    this.update(this.params);
  }

  async chooseTable(signal) {
    const table = await firstTable(this.known, signal);
    if (table) settle(hasHistory(table) ? changed({ table: table.name }) : tableLink(table));
    else replace(this.body, empty("No results", "There is no view or pipeline that you may read. To create the declared ones, run:", h("code", {}, "fluvial init")));
  }

  async showTable(signal) {
    const table = await tableNamed(this.params.get("table"));
    if (signal.aborted) return;
    if (table.isView || !hasHistory(table)) {
      settle(tableLink(table));
      return;
    }
    if (table !== this.table) this.useTable(table);
    this.keys = table.key.length ? [...new Set(this.params.getAll("key"))].slice(0, MOST) : [""];
    this.picker?.mark(this.keys, table.parts.length ? new Map() : seriesColours(this.keys));
    if (this.keys.length) {
      await this.read(signal);
      return;
    }
    const first = await this.picker.first();
    if (signal.aborted) return;
    if (first) settle(changed({ key: first.joined }));
    else {
      renew(this.head, h("h1", {}, table.name));
      replace(this.body, empty("No series yet", `${table.name} has no rows. Publish events, and start the services:`, h("code", {}, "fluvial run")));
    }
  }

  useTable(table) {
    followZone(table.zone);
    this.table = table;
    this.data = null;
    this.picker?.close();
    this.picker = table.key.length ? new Picker({ table: table.name, label: keyLabel(table.key), noun: "series", most: MOST, onPick: (keys) => go(changed({ key: keys, part: null })) }) : null;
    renew(this.side, tableChoice(this.known, table), this.picker?.element ?? h("p", { class: "hint" }, "This pipeline has one series: the total."));
  }

  async read(signal) {
    const { table, params, known, keys } = this;
    this.columns = chosenColumns(table, params);
    const names = this.columns.flatMap(({ name, values }) => (values ? [name, values] : [name]));
    this.rollups = rollupsWith(table, known, names);
    this.resolution = this.rollups.find(({ name }) => name === params.get("resolution"));
    this.range = rangeOf(params, defaultSpan(table));
    this.showHead();
    // Without units, the chart is still correct.
    const units = unitsOf(known.get(table.latest), keys, signal).catch(() => new Map());
    const data = await load({ table, rollups: this.rollups, resolution: this.resolution, keys, columns: names, range: this.range }, signal);
    this.units = await units;
    if (signal.aborted) return;
    this.data = data;
    this.names = names;
    this.showHead();
    this.showData();
    const isOpen = data.following || data.to > Date.now();
    if (!isOpen || !data.table.isDeclared || data.table.window === "event" || data.table.parts.length) return;
    const onChange = () => {
      this.showData();
      renewBounds(this.head, data);
    };
    followRows(data, keys, { mark: this.liveMark, onChange, onGap: () => this.update(this.params) }, signal);
  }

  /** Show the requested range, or else the one on screen, so that the controls work while rows are loading. */
  showHead() {
    const { table, data, range } = this;
    const [first, ...others] = table.key.length ? this.keys.map((key) => keyLabel(splitKey(key))) : [table.name];
    const more = others.length ? `and ${others.length} more` : null;
    entitle([first, more].filter(Boolean).join(" "));
    const current = range.isDefault && data?.span === Infinity ? { ...range, text: "all" } : range;
    const isSplittable = this.keys.length > 1 || table.parts.length > 0;
    renew(
      this.head,
      h("div", { class: "titleline" }, h("h1", {}, first, more ? h("small", {}, more) : null), this.liveMark),
      h("div", { class: "toolbar" }, rangeBar({ range: current, shown: range.span === undefined ? range : data, presets: spansOf(table, this.known) })),
      h("div", { class: "toolbar" }, columnChoices(table, this.columns), resolutionChoice(this.rollups, this.resolution, data?.table), isSplittable ? splitChoice(table, this.params) : null),
    );
  }

  showData() {
    const { data, keys } = this;
    const { table } = data;
    if (rowCount(table, data.series) === 0) {
      replace(this.body, this.nothing());
      return;
    }
    const parts = data.series.filter(({ joined }) => this.params.getAll("part").includes(joined)).slice(0, MOST);
    // Series of one row each, such as orders, are a list rather than a chart.
    const firstPart = data.series.filter(({ columns }) => columns[table.time].length > 1).slice(0, 1);
    this.series = !table.parts.length ? data.series : parts.length ? parts : firstPart;
    const scalars = this.columns.filter(({ role }) => role !== "ranking");
    if (!this.body.contains(this.foot)) replace(this.body, this.stack.element, this.sections, this.rows, this.foot);
    this.stack.element.hidden = !scalars.length || !this.series.length;
    this.rows.hidden = !this.series.length;
    const withoutSeries = keys.length > 1 && !table.parts.length ? (joined) => changed({ key: keys.filter((key) => key !== joined) }) : null;
    const colours = seriesColours(this.series.map(({ joined }) => joined));
    if (this.series.length) this.stack.show({ ...data, series: this.series, columns: scalars, colours, units: this.units, splitBy: splitPosition(table, this.params), withoutSeries });
    refresh(this.sections, sectionsOf(data, this.series, this.columns, this.known), table.parts.length ? partsSection(data, this.series, scalars, MOST) : null);
    if (this.columns.every((column) => !column.isNumber && column.role !== "ranking")) this.rows.open = true;
    this.showRows();
    this.showFoot();
  }

  showRows() {
    if (this.data) refresh(this.rowList, this.rows.open ? rowsTable(this.data.table, this.series, this.columns) : null);
  }

  /** Live rows arrive every second, but this text only changes with each window: do not replace its links until then. */
  showFoot() {
    const { table, series, from, to, following } = this.data;
    const rows = rowCount(table, series);
    const footerState = JSON.stringify([this.keys, this.names, table.name, from, to, rows]);
    if (footerState === this.footerState) return;
    this.footerState = footerState;
    const age = Date.now() - to;
    const range = `${instant(from)} – ${instant(to)} ${zone()}`;
    const facts = `${plural(rows, "row")} of ${table.name} (${table.window_text}), ${range}${following && age > HOUR ? ` · the newest row is ${duration(age)} old` : ""}`;
    const first = series.reduce((start, { columns }) => Math.min(start, columns[table.time][0] ?? start), from);
    renew(this.foot, h("p", { class: "facts" }, facts, lateNote(table.name)), takeAlong({ table: table.name, key: table.key.length ? this.keys : [], from: rfc3339(first), to: rfc3339(to) }));
    say(`${plural(rows, "row")}, ${range}`);
  }

  nothing() {
    const { table, from, to } = this.data;
    const newest = h("a", { class: "button", href: changed({ span: null, from: null, to: null, resolution: null }) }, "Show the newest rows");
    const finer = table === this.table ? null : h("a", { class: "button", href: changed({ resolution: this.table.name }) }, `Use ${this.table.name}`);
    const of = table.key.length ? ` of ${this.keys.map((key) => keyLabel(splitKey(key))).join(", ")}` : "";
    return empty("No rows in this range", `${table.name} has no rows${of} from ${instant(from)} to ${instant(to)} ${zone()}.`, newest, finer);
  }

  unmount() {
    this.asking?.abort();
    this.stack.close();
    this.picker?.close();
  }
}
