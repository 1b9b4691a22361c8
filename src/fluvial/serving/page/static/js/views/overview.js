// A large view without a chosen key: a sample at once, and then its size and its leading keys.
// The summary reads all rows. So it is kept, and only a click reads it again.

import { Problem, ask } from "../api.js";
import { cellText, dataTable, isNumeric, sortingHead } from "../cells.js";
import { h, replace, say } from "../dom.js";
import { integer, plural } from "../format.js";
import { joinKey, keyLabel } from "../keys.js";
import { changed } from "../router.js";
import { empty, failed, loading } from "../states.js";
import { clockTime, zone } from "../time.js";
import { LISTED_ROWS, parseSummary, summaryStatement } from "./overview-statement.js";
import { barsOf } from "./sql-chart.js";
import { columnsOf, isReadByTime, readRows, rowCell } from "./view-rows.js";

const SAMPLED_KEYS = 20;
const DRAWN_KEYS = 5;
// Opening a page must not keep Cassandra busy for minutes.
const UNASKED_SECONDS = 30;

export class Overview {
  /** `drawKeys(keys, column, signal)` draws some keys over time, in the element `lines`, and may return a note. */
  constructor({ lines, drawKeys }) {
    Object.assign(this, { lines, drawKeys });
    this.summaries = new Map();
    this.size = h("p", { class: "size" });
    this.caption = h("p", { class: "facts" });
    this.rows = dataTable("result", "Rows", [], []);
    this.chart = h("div", { class: "chart" });
    this.elements = [this.size, this.caption, h("div", { class: "answer" }, this.rows, this.chart)];
  }

  /** `subject` is {table, order, range, listed}; `listed` are some of the view's joined keys. The elements must be in the document. */
  show(subject, signal) {
    this.subject = subject;
    this.leaving = signal;
    this.summary = null;
    this.request = { sql: summaryStatement(subject.table, subject.order, subject.range), zone: zone() };
    replace(this.size);
    replace(this.caption);
    this.listRows([]);
    const known = this.summaries.get(JSON.stringify(this.request));
    if (known) this.showSummary(known, this.beginRead());
    else {
      this.showSample(signal);
      this.summarize({ seconds: UNASKED_SECONDS });
    }
  }

  /** End the previous read of the summary or its chart, and return the signal of the next one. */
  beginRead() {
    this.reading?.abort();
    this.reading = new AbortController();
    return AbortSignal.any([this.leaving, this.reading.signal]);
  }

  async showSample(signal) {
    const { table, range, listed } = this.subject;
    // The summary reports a problem of the servers, and does not need the sample.
    const answer = await readRows(table, { keys: listed.slice(0, SAMPLED_KEYS), range, limit: LISTED_ROWS }, signal).catch(() => null);
    if (signal.aborted || this.summary || !answer) return;
    replace(this.caption, `A sample of ${plural(answer.rows.length, "row")}, in no particular order.${table.key.length ? " Search for a key to see its rows." : ""}`);
    this.listRows(answer.rows);
  }

  async summarize({ seconds, maxRead }) {
    const { request } = this;
    const signal = this.beginRead();
    const stop = (text) => {
      this.reading.abort();
      this.showProblem(new Problem(0, "", text), maxRead);
    };
    const timer = seconds && setTimeout(() => signal.aborted || stop(`Reading all rows takes over ${seconds} s.`), 1000 * seconds);
    const progress = loading("Reading all rows, to count and sort them");
    progress.append(h("p", { class: "next" }, h("button", { type: "button", onclick: () => stop("You have cancelled it.") }, "Cancel")));
    replace(this.chart, progress);
    try {
      const summary = { ...parseSummary(await (await ask("/v1/sql", { json: { ...request, max_read: maxRead }, signal })).json()), at: Date.now(), maxRead };
      this.summaries.set(JSON.stringify(request), summary);
      if (!signal.aborted) this.showSummary(summary, signal);
    } catch (problem) {
      if (!signal.aborted) this.showProblem(problem, maxRead);
    } finally {
      clearTimeout(timer);
    }
  }

  showProblem(problem, maxRead) {
    if (problem.title === undefined || problem.status === 401) {
      replace(this.chart, failed(problem, () => this.summarize({ maxRead })));
      return;
    }
    const again = h("button", { type: "button", onclick: () => this.summarize({ maxRead: problem.estimate ?? maxRead }) }, problem.estimate ? `Read up to ${integer(problem.estimate)} rows` : "Read all rows");
    const advice = this.subject.table.time ? " A shorter range has fewer rows." : "";
    const reason = problem.message.replace(/^./, (letter) => letter.toUpperCase()).replace(/\.?$/, ".");
    replace(this.chart, empty("The view was not counted and sorted", reason + (problem.estimate || !problem.status ? advice : ""), again));
  }

  showSummary(summary, signal) {
    this.summary = summary;
    const { table, order, range } = this.subject;
    const { rowCount, keyCount, rows, keys } = summary;
    const columns = columnsOf(table);
    const typeOf = (name) => columns.find((column) => column.name === name).type;
    const figure = (count, noun) => h("span", {}, h("strong", {}, integer(count)), ` ${noun}${count === 1 ? "" : "s"}`);
    const times = summary.first ? h("span", {}, `${table.time} from ${[summary.first, summary.last].map((time) => cellText(time, typeOf(table.time))).join(" to ")}`) : null;
    const again = h("button", { type: "button", onclick: () => this.summarize({ maxRead: summary.maxRead }) }, "Read again");
    const hasRepeatedKeys = keyCount > 0 && keyCount < rowCount;
    const scope = range.from === undefined ? null : h("span", {}, "In this range:");
    replace(this.size, scope, figure(rowCount, "row"), hasRepeatedKeys ? figure(keyCount, "key") : null, times, h("span", { class: "age" }, `As of ${clockTime(summary.at)}`, again));
    const extreme = `${nameExtreme(typeOf(order.column), order)} values of ${order.column}`;
    const caption = `The ${plural(rows.length, hasRepeatedKeys ? "key" : "row")} with the ${extreme}${hasRepeatedKeys ? ", one row for each key" : ""}. Click a column to sort by it.`;
    replace(this.caption, rows.length ? caption : null, summary.warnings.map((text) => h("span", { class: "warned" }, `Warning: ${text}`)));
    this.listRows(rows, keys);
    say(`${plural(rowCount, "row")}. ${caption}`);
    if (hasRepeatedKeys && isReadByTime(table)) this.showLines(keys.slice(0, DRAWN_KEYS).map(joinKey), extreme, signal);
    else replace(this.chart, this.bars(rows, columns));
  }

  async showLines(keys, extreme, signal) {
    const note = h("small");
    replace(this.chart, h("h2", {}, `The ${plural(keys.length, "key")} with the ${extreme}`, note), this.lines);
    try {
      replace(note, await this.drawKeys(keys, this.subject.order.column, signal));
    } catch (problem) {
      if (!signal.aborted) replace(this.chart, failed(problem, () => this.showLines(keys, extreme, signal)));
    }
  }

  bars(rows, columns) {
    const { table, order } = this.subject;
    const measure = columns.find(({ name, type }) => name === order.column && isNumeric(type));
    const labels = columns.filter(({ name, type }) => (table.key.length ? table.key.includes(name) : type === "text"));
    if (!measure || !labels.length) return null;
    const drawn = [...labels, measure];
    return barsOf({ columns: drawn, rows: rows.map((row) => drawn.map(({ name }) => row[name])) }, (count) => `the ${count} ${nameExtreme(measure.type, order)} of ${plural(this.summary.keyCount || this.summary.rowCount, table.key.length ? "key" : "row")}`);
  }

  /** With `keys`, the rows are sorted, and link to their keys. */
  listRows(rows, keys) {
    const { table, order } = this.subject;
    const columns = columnsOf(table);
    const heads = columns.map(({ name, type }) => sortingHead({ name, type }, keys ? order : {}, (sort) => changed({ sort })));
    const keyCell = (parts, name) => h("td", { class: "text" }, h("a", { href: changed({ key: joinKey(parts) }) }, keyLabel([parts[table.key.indexOf(name)]])));
    const body = rows.map((row, i) => h("tr", {}, columns.map((column) => (keys && table.key.includes(column.name) ? keyCell(keys[i], column.name) : rowCell(row, column)))));
    replace(this.rows, ...dataTable("result", "Rows", heads, body).children);
    this.rows.scrollTop = 0;
  }
}

function nameExtreme(type, { isDescending }) {
  const [first, last] = isNumeric(type) ? ["smallest", "largest"] : ["timestamp", "date"].includes(type) ? ["earliest", "latest"] : ["first", "last"];
  return isDescending ? last : first;
}
