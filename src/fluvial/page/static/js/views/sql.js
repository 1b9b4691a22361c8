// SQL: a statement, its result as a table and a chart, and the tables that it can read.

import { ask } from "../api.js";
import { cell, columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { h, replace, say } from "../dom.js";
import { drawer } from "../drawer.js";
import { FORMATS, download } from "../export.js";
import { integer, plural } from "../format.js";
import { changed, go, link } from "../router.js";
import { empty, failed, loading } from "../states.js";
import { tables } from "../tables.js";
import { duration, zone } from "../time.js";
import { chosenZone, followZone } from "../zone-choice.js";
import { barsOf, timeSeriesOf } from "./sql-chart.js";

export const title = "SQL";
export const isOffered = (declared) => declared.tables.length + declared.views.length > 0;
export const mount = (root) => new SqlView(root);

const SHOWN_ROWS = 1000;
// Longer statements are not kept in the URL: servers and proxies would refuse to load it.
const LONGEST_SHARED = 4000;

// Quoted, because names such as "distinct" and "first" are keywords.
const quote = (name) => `"${name.replaceAll('"', '""')}"`;

/** A statement that shows some rows of a table, and reads few. */
function exampleOf(table) {
  const names = [...table.key, ...table.parts, table.time, ...table.columns.slice(0, 4).map(({ name }) => name)];
  return `SELECT ${names.filter(Boolean).map(quote).join(", ")}\nFROM ${quote(table.name)}\nLIMIT 100`;
}

class SqlView {
  constructor(root) {
    const submit = (event) => {
      event.preventDefault();
      this.submit();
    };
    this.editor = h("textarea", { name: "sql", rows: 6, "aria-label": "Statement", placeholder: "SELECT …", spellcheck: "false", autocapitalize: "off", autocomplete: "off", onkeydown: (event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && submit(event) });
    this.stop = h("button", { type: "button", hidden: true, onclick: () => this.cancel() }, "Cancel");
    const form = h("form", { class: "editor", onsubmit: submit }, this.editor, h("div", { class: "toolbar" }, h("button", { type: "submit", class: "primary" }, "Run"), this.stop, h("span", { class: "hint" }, "Ctrl+Enter · DuckDB's dialect, read-only")));
    this.schema = h("div", { class: "side schema" });
    this.body = h("div", { class: "viewbody" });
    replace(root, h("div", { class: "split" }, drawer("Tables and columns", this.schema), h("div", { class: "pane" }, h("header", { class: "viewhead" }, h("div", { class: "titleline" }, h("h1", {}, title)), form), this.body)));
    this.showSchema();
  }

  async showSchema() {
    try {
      const listed = [...(await tables()).values()].filter(({ isDeclared }) => isDeclared);
      const entry = (table) =>
        h("details", {}, h("summary", {}, table.name), h("ul", {}, [...table.types].map(([name, type]) => h("li", {}, h("span", { class: "name" }, name), h("span", { class: "unit" }, table.sql_types?.[name] ?? type)))), h("a", { href: link("sql", { sql: exampleOf(table) }) }, "Show some rows"));
      replace(this.schema, listed.map(entry), h("a", { href: link("sql", { sql: "SHOW TABLES" }) }, "List all, with lookups and archives"));
    } catch (problem) {
      replace(this.schema, failed(problem, () => this.showSchema()));
    }
  }

  update(params) {
    this.editor.value = params.get("sql") ?? "";
    if (this.editor.value.trim()) this.run(this.editor.value);
    else {
      this.cancel();
      replace(this.body, empty("Ask a question", "A statement can read all keys of a table, and combine tables. Choose a table for its columns and an example."));
    }
  }

  submit() {
    const sql = this.editor.value;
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
      const state = failed(problem, problem.status === 400 ? null : () => this.run(sql, maxRead));
      if (problem.estimate) state.querySelector(".next").append(h("button", { type: "button", onclick: () => this.run(sql, problem.estimate) }, `Read up to ${integer(problem.estimate)} rows`));
      replace(this.body, state);
    }
    if (!signal.aborted) this.stop.hidden = true;
  }

  show(result, request, milliseconds) {
    const { columns, rows, truncated } = result;
    followZone(result.zone);
    const lines = timeSeriesOf(result);
    const problem = h("div");
    const files = FORMATS.map(([format, name, ending]) => download("/v1/sql", name, `result.${ending}`, problem, { ...request, format }));
    const facts = [
      `${truncated ? "The first " : ""}${plural(rows.length, "row")} in ${duration(milliseconds)}`,
      rows.length > SHOWN_ROWS ? `the table shows ${integer(SHOWN_ROWS)}` : null,
      lines?.omitted ? `the chart omits ${plural(lines.omitted, "series", "series")}` : null,
      truncated ? "downloads have all rows" : null,
      `times in ${zone()}`,
    ];
    const table = dataTable("result", "Result", columns.map(({ name, type }) => columnHead(name, type)), rows.slice(0, SHOWN_ROWS).map((row) => h("tr", {}, row.map((value, i) => cell(value, columns[i].type)))));
    const footer = h("footer", { class: "taken" }, h("span", { class: "label" }, facts.filter(Boolean).join("; ")), h("span", { class: "group" }, h("span", { class: "label" }, "Download"), files), problem);
    if (lines) this.stack = new ChartStack({ sync: "sql", onZoom: (from, to) => this.drawLines(lines, { from, to }), onShift: (range, change) => this.shift(lines, range, change) });
    replace(this.body, footer, lines ? this.stack.element : barsOf(result), table);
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
  }
}
