// SQL: a statement, its result as a table and a chart, and the tables that it can read.

import { ask } from "../api.js";
import { cell, columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { h, replace, say } from "../dom.js";
import { FORMATS, download } from "../export.js";
import { integer, plural } from "../format.js";
import { changed, go } from "../router.js";
import { addToHistory } from "../sql/history.js";
import { empty, failed, loading } from "../states.js";
import { duration, zone } from "../time.js";
import { chosenZone, followZone } from "../zone-choice.js";
import { barsOf, timeSeriesOf } from "./sql-chart.js";
import { SqlSidebar } from "./sql-sidebar.js";

export const title = "SQL";
export const isOffered = (declared) => declared.views.length + declared.stored_tables.length > 0;
export const mount = (root) => new SqlView(root);

const SHOWN_ROWS = 1000;
const CHART_HEIGHT = 280;
// Longer statements are not kept in the URL: servers and proxies would refuse to load it.
const LONGEST_SHARED = 4000;

class SqlView {
  constructor(root) {
    const host = h("div", { class: "editor" });
    this.stop = h("button", { type: "button", hidden: true, onclick: () => this.cancel() }, "Cancel");
    this.body = h("div", { class: "viewbody" });
    // Resolves to null if the editor cannot be loaded, or if the user has left meanwhile.
    this.loadingEditor = this.loadEditor(host);
    this.sidebar = new SqlSidebar({
      onTables: async (tables) => (await this.loadingEditor)?.useTables(tables),
      onRecall: (sql) => this.recall(sql),
    });
    const run = h("button", { type: "button", class: "primary", onclick: () => this.submit() }, "Run");
    const hint = h("span", { class: "hint shortcuts" }, h("kbd", {}, "Ctrl+Enter"), " runs, ", h("kbd", {}, "Ctrl+Space"), " completes");
    const heading = h("div", { class: "titleline" }, h("h1", {}, title, h("small", {}, "DuckDB's dialect, read-only")));
    const head = h("header", { class: "viewhead" }, heading, host, h("div", { class: "toolbar" }, run, this.stop, hint));
    replace(root, h("div", { class: "split" }, this.sidebar.element, h("div", { class: "pane workbench" }, head, this.body)));
  }

  async loadEditor(host) {
    try {
      const { Editor } = await import("../sql/editor.js");
      this.editor = host.isConnected ? new Editor(host, () => this.submit()) : null;
      return this.editor;
    } catch (problem) {
      // Browsers remember a failed import until the page is loaded again.
      replace(this.body, failed(problem, () => location.reload()));
      return null;
    }
  }

  async update(params) {
    const editor = await this.loadingEditor;
    if (!editor) return;
    editor.text = params.get("sql") ?? "";
    if (editor.text.trim()) this.run(editor.text);
    else {
      this.cancel();
      replace(this.body, empty("Ask a question", "Write a SELECT over tables and views. Open one in the list to see its columns and an example."));
    }
  }

  recall(sql) {
    if (!this.editor) return;
    this.editor.text = sql;
    this.editor.focus();
  }

  submit() {
    const sql = this.editor?.text ?? "";
    if (!sql.trim()) return;
    const isNew = sql !== new URLSearchParams(location.search).get("sql");
    if (isNew && encodeURIComponent(sql).length <= LONGEST_SHARED) go(changed({ sql }));
    else this.run(sql);
  }

  cancel() {
    this.asking?.abort();
    this.stack?.close();
    this.stack = null;
    this.stop.hidden = true;
    replace(this.body);
  }

  async run(sql, maxRead) {
    this.cancel();
    this.editor.clearError();
    addToHistory(sql);
    this.sidebar.showHistory();
    this.asking = new AbortController();
    const { signal } = this.asking;
    const request = { sql, zone: chosenZone(), max_read: maxRead };
    const began = performance.now();
    this.stop.hidden = false;
    replace(this.body, loading("Running"));
    try {
      const result = await (await ask("/v1/sql", { json: request, signal })).json();
      if (!signal.aborted) this.show(result, request, performance.now() - began);
    } catch (problem) {
      if (signal.aborted) return;
      if (Number.isInteger(problem.position) && this.editor.text === sql) this.editor.markError(problem.position, problem.message);
      const state = failed(problem, problem.status === 400 ? null : () => this.run(sql, maxRead));
      if (problem.estimate) state.querySelector(".next").append(h("button", { type: "button", onclick: () => this.run(sql, problem.estimate) }, `Read up to ${integer(problem.estimate)} rows`));
      replace(this.body, state);
    }
    if (!signal.aborted) this.stop.hidden = true;
  }

  show(result, request, milliseconds) {
    const { columns, rows, truncated, warnings = [] } = result;
    followZone(result.zone);
    const lines = timeSeriesOf(result);
    const problem = h("div");
    const files = FORMATS.map(([format, name, ending]) => download("/v1/sql", name, `result.${ending}`, problem, { ...request, format }));
    const facts = [
      `${truncated ? "The first " : ""}${plural(rows.length, "row")} in ${duration(milliseconds)}`,
      rows.length > SHOWN_ROWS ? `${integer(SHOWN_ROWS)} are listed` : null,
      lines?.omitted ? `the chart omits ${plural(lines.omitted, "series", "series")}` : null,
      truncated ? "downloads have all rows" : null,
      `times in ${zone()}`,
    ];
    const table = dataTable("result", "Result", columns.map(({ name, type }) => columnHead(name, type)), rows.slice(0, SHOWN_ROWS).map((row) => h("tr", {}, row.map((value, i) => cell(value, columns[i].type)))));
    const footer = h("footer", { class: "taken" }, h("span", { class: "label" }, facts.filter(Boolean).join("; ")), h("span", { class: "group" }, h("span", { class: "label" }, "Download"), files), problem);
    if (lines) this.stack = new ChartStack({ sync: "sql", maxHeight: CHART_HEIGHT, onZoom: (from, to) => this.drawLines(lines, { from, to }), onShift: (range, change) => this.shift(lines, range, change) });
    const notes = warnings.map((text) => h("p", { class: "verdict warn", role: "status" }, `Warning: ${text}`));
    replace(this.body, notes, footer, h("div", { class: "answer" }, table, h("div", { class: "chart" }, lines ? this.stack.element : barsOf(result))));
    if (lines) this.drawLines(lines, lines);
    say(facts[0]);
  }

  drawLines(lines, { from, to }) {
    if (from < to) this.stack.show({ ...lines, from, to, colours: seriesColours(lines.series.map(({ joined }) => joined)) });
  }

  shift(lines, { from, to }, { move = 0, zoom = 1 }) {
    const [middle, half] = [(from + to) / 2 + move * (to - from), ((to - from) * zoom) / 2];
    this.drawLines(lines, { from: Math.max(lines.from, middle - half), to: Math.min(lines.to, middle + half) });
  }

  unmount() {
    this.cancel();
    this.editor?.close();
  }
}
