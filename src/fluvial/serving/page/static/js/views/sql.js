// SQL: a statement, its result as a table and a chart, and the tables that it can read.

import { mayPassByItself, runSql } from "../api.js";
import { cell, columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { h, refresh, replace, say } from "../dom.js";
import { FORMATS, download } from "../export.js";
import { Follower } from "../follower.js";
import { integer, plural } from "../format.js";
import { goTo, rangeOf, shifted } from "../range.js";
import { changed, draftOf, go, here, keepDraft } from "../router.js";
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
const PAUSE_MS = 5000;

const statementInAddress = () => here().params.get("sql") ?? "";

class SqlView {
  stack = new ChartStack({ sync: "sql", maxHeight: CHART_HEIGHT, onZoom: goTo, onShift: shifted });
  body = h("div", { class: "viewbody" });
  follower = new Follower(this.body);
  facts = h("div");
  rows = dataTable("result", "Result", [], []);
  bars = h("div");
  wholeRange = h("p", { class: "facts" });
  chart = h("div", { class: "chart" }, this.stack.element, this.wholeRange, this.bars);
  answer = h("div", { class: "answer" }, this.rows, this.chart);
  stopButton = h("button", { type: "button", hidden: true, onclick: () => this.cancel() }, "Cancel");
  liveBox = h("input", {
    type: "checkbox",
    name: "live",
    onchange: ({ target }) => go(changed({ live: target.checked ? "true" : null })),
  });
  editNote = h("span", { class: "hint edited", hidden: true }, "Edited: the result and the address are those of the last run.");

  constructor(root) {
    const host = h("div", { class: "editor" });
    // Resolves to null if the editor cannot be loaded, or if the user has left meanwhile.
    this.loadingEditor = this.loadEditor(host);
    this.sidebar = new SqlSidebar({
      onTables: async (tables) => (await this.loadingEditor)?.useTables(tables),
      onRecall: (sql) => this.recall(sql),
    });
    const heading = h("h1", {}, title, h("small", {}, "DuckDB's dialect, read-only"));
    const toolbar = h(
      "div",
      { class: "toolbar" },
      h("button", { type: "button", class: "primary", onclick: () => this.submit() }, "Run"),
      this.stopButton,
      h("label", { class: "choice" }, this.liveBox, "Keep up to date"),
      h("span", { class: "hint shortcuts" }, h("kbd", {}, "Ctrl+Enter"), " runs, ", h("kbd", {}, "Ctrl+Space"), " completes"),
      this.editNote,
    );
    const head = h("header", { class: "viewhead" }, h("div", { class: "titleline" }, heading, this.follower.mark), host, toolbar);
    // The keyboard reaches the editor before the lists, although these are shown first.
    replace(
      root,
      h("div", { class: "split" }, h("div", { class: "pane" }, head, this.follower.notice, this.body), this.sidebar.element),
    );
  }

  async loadEditor(host) {
    try {
      const { Editor } = await import("../sql/editor.js");
      this.editor = host.isConnected ? new Editor(host, { onRun: () => this.submit(), onEdit: () => this.keepText() }) : null;
      return this.editor;
    } catch (problem) {
      // Browsers remember a failed import until the page is loaded again.
      replace(
        this.body,
        failed(problem, () => location.reload()),
      );
      return null;
    }
  }

  async update(params) {
    this.params = params;
    this.liveBox.checked = params.has("live");
    const editor = await this.loadingEditor;
    if (!editor || params !== this.params) return;
    const sql = statementInAddress();
    editor.text = draftOf("sql", sql) ?? sql;
    this.keepText();
    const run = JSON.stringify([sql, params.has("live")]);
    const isZoom = run === this.lastRun;
    this.lastRun = run;
    if (isZoom) this.drawLines();
    else if (sql.trim()) this.run(sql);
    else {
      this.cancel();
      replace(
        this.body,
        empty("Ask a question", "Write a SELECT over tables and views. Open one in the list to see its columns and an example."),
      );
    }
  }

  keepText() {
    const sql = statementInAddress();
    keepDraft("sql", sql, this.editor.text);
    this.editNote.hidden = !sql || sql === this.editor.text;
  }

  recall(sql) {
    if (!this.editor) return;
    this.editor.text = sql;
    this.editor.focus();
  }

  submit() {
    const sql = this.editor?.text ?? "";
    if (!sql.trim()) return;
    if (sql === statementInAddress()) this.run(sql);
    else go(changed({ sql, from: null, to: null }));
  }

  cancel() {
    this.follower.clear();
    this.lines = null;
    this.stopButton.hidden = true;
    replace(this.body);
  }

  run(sql, maxRead) {
    this.cancel();
    this.editor.clearError();
    addToHistory(sql);
    this.sidebar.showHistory();
    const request = { sql, zone: chosenZone(), max_read: maxRead };
    this.stopButton.hidden = false;
    replace(this.body, loading("Running"));
    this.follower.follow({
      pauseMs: PAUSE_MS,
      read: (signal) => this.read(request, signal),
      show: (result) => this.show(result, request),
      // A statement can be expensive, so only its author decides to repeat it.
      repeats: () => this.params.has("live"),
      retries: mayPassByItself,
      fail: (problem) => this.showProblem(problem, request),
    });
  }

  async read(request, signal) {
    const began = performance.now();
    try {
      return await runSql(request, signal);
    } finally {
      if (!signal.aborted) this.stopButton.hidden = true;
      this.elapsedMs = performance.now() - began;
    }
  }

  showProblem(problem, { sql, max_read: maxRead }) {
    this.lines = null;
    if (Number.isInteger(problem.position) && this.editor.text === sql) this.editor.markError(problem.position, problem.message);
    const state = failed(problem, problem.status === 400 ? null : () => this.run(sql, maxRead));
    const allow = h(
      "button",
      { type: "button", onclick: () => this.run(sql, problem.estimate) },
      `Read up to ${integer(problem.estimate)} rows`,
    );
    if (problem.estimate) state.querySelector(".next").append(allow);
    replace(this.body, state);
  }

  show(result, request) {
    const { columns, rows, truncated, warnings = [] } = result;
    followZone(result.zone);
    this.lines = timeSeriesOf(result);
    const facts = [
      `${truncated ? "The first " : ""}${plural(rows.length, "row")} in ${duration(this.elapsedMs)}`,
      rows.length > SHOWN_ROWS && `${integer(SHOWN_ROWS)} are listed`,
      this.lines?.omitted && `the chart omits ${plural(this.lines.omitted, "series", "series")}`,
      truncated && "downloads have all rows",
      `times in ${zone()}`,
    ];
    const files = FORMATS.map(([format, name, ending]) => download("/v1/sql", name, `result.${ending}`, { ...request, format }));
    const footer = h(
      "footer",
      { class: "taken" },
      h("span", { class: "label" }, facts.filter(Boolean).join("; ")),
      h("span", { class: "group" }, h("span", { class: "label" }, "Run again and download"), files),
    );
    refresh(
      this.facts,
      footer,
      warnings.map((text) => h("p", { class: "verdict warn", role: "status" }, `Warning: ${text}`)),
    );
    const body = rows.slice(0, SHOWN_ROWS).map((row) =>
      h(
        "tr",
        {},
        row.map((value, i) => cell(value, columns[i])),
      ),
    );
    refresh(
      this.rows,
      ...dataTable(
        "result",
        "Result",
        columns.map(({ name, type }) => columnHead(name, type)),
        body,
      ).children,
    );
    refresh(this.bars, this.lines ? null : barsOf(result));
    this.chart.hidden = !this.lines && !this.bars.hasChildNodes();
    if (!this.answer.isConnected) say(facts[0]);
    replace(this.body, this.facts, this.answer);
    this.drawLines();
  }

  /** The range in the address is the zoom of the chart. It does not change the statement. */
  drawLines() {
    const { lines } = this;
    const range = rangeOf(this.params);
    const isZoomed = Boolean(lines) && range.from !== undefined;
    this.stack.element.hidden = !lines;
    refresh(this.wholeRange, isZoomed ? h("a", { href: changed({ from: null, to: null }) }, "Show the whole chart") : null);
    if (lines)
      this.stack.show({ ...lines, ...(isZoomed ? range : {}), colours: seriesColours(lines.series.map(({ joined }) => joined)) });
  }

  unmount() {
    this.params = null;
    this.follower.stop();
    this.sidebar.close();
    this.stack.close();
    this.editor?.close();
  }
}
