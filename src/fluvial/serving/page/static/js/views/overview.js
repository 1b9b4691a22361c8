// A large view without a chosen key: a sample at once, and then its size and its leading keys.
// The summary reads all rows of the range. If these are many, it is kept, and only a click reads it again.

import { Problem, mayPassByItself, runSql } from "../api.js";
import { dataTable, sortingHead } from "../cells.js";
import { seriesColours } from "../colours.js";
import { h, refresh, replace } from "../dom.js";
import { Follower } from "../follower.js";
import { integer, plural } from "../format.js";
import { joinKey, keyLabel } from "../keys.js";
import { changed } from "../router.js";
import { empty, loading } from "../states.js";
import { endOfRow, timeOf } from "../tables.js";
import { SECOND, rfc3339, zone } from "../time.js";
import { isNumeric, valueText } from "../values.js";
import { resolutionLabel, splitPosition } from "./choices.js";
import { barsOf } from "./sql-chart.js";
import { createStack, shownRange } from "./view-result.js";
import { chartOf, columnsOf, isReadByTime, listRows, numbersOf, readRows, rowCell } from "./view-rows.js";
import { readSelection } from "./view-selection.js";
import { LISTED_ROWS, parseSummary, summaryStatement } from "./view-statements.js";

const SAMPLED_KEYS = 20;
const DRAWN_KEYS = 5;
const MOST_FOLLOWED_ROWS = 50_000;
const PAUSE_MS = 5 * SECOND;
// Opening a page must not keep Cassandra busy for minutes.
const UNASKED_SECONDS = 30;

export class Overview {
  stack = createStack();
  figures = h("span", { class: "figures" });
  caption = h("p", { class: "facts" });
  rows = dataTable("result", "Rows", [], []);
  heading = h("h2");
  chart = h("div", { class: "chart" });
  follower = new Follower(this.chart);
  /** These must be in the document when a view is shown. */
  elements = [
    this.follower.notice,
    h("p", { class: "size" }, this.figures, this.follower.mark),
    this.caption,
    h("div", { class: "answer" }, this.chart, this.rows),
  ];
  #snapshots = new Map();

  /** `subject` is {table, known, order, range, listed}; `listed` are some of the view's joined keys. */
  show(subject) {
    const request = { sql: summaryStatement(subject.table, subject.order, subject.range), zone: zone() };
    this.subject = subject;
    if (request.sql === this.request?.sql) return;
    this.stop();
    this.request = request;
    replace(this.figures);
    replace(this.caption);
    this.listRows([]);
    const snapshot = this.#snapshots.get(request.sql);
    if (!snapshot) this.showSample();
    this.summarize({ seconds: UNASKED_SECONDS, snapshot });
  }

  async showSample() {
    const { table, range, listed } = this.subject;
    const { signal } = (this.sampling = new AbortController());
    // The summary reports a problem of the servers, and does not need the sample.
    const answer = await readRows(table, { keys: listed.slice(0, SAMPLED_KEYS), range, limit: LISTED_ROWS }, signal).catch(
      () => null,
    );
    if (signal.aborted || !answer) return;
    const advice = table.key.length ? " Search for a key to see its rows." : "";
    replace(this.caption, `A sample of ${plural(answer.rows.length, "row")}, in no particular order.${advice}`);
    this.listRows(answer.rows);
  }

  summarize({ seconds, maxRead, snapshot }) {
    const cancel = () => {
      this.follower.clear();
      this.showProblem(new Problem(408, "", "You have cancelled it."), maxRead);
    };
    const progress = loading("Reading all rows, to count and sort them");
    progress.append(h("p", { class: "next" }, h("button", { type: "button", onclick: cancel }, "Cancel")));
    // After a zoom by keyboard, the old chart stays, so that it keeps the focus.
    const hasFocus = this.stack.element.contains(document.activeElement);
    replace(this.chart, hasFocus ? [this.heading, this.stack.element] : null, progress);
    const cached = snapshot ? [snapshot] : [];
    this.follower.follow({
      pauseMs: PAUSE_MS,
      read: async (signal) => cached.pop() ?? this.read({ seconds, maxRead }, signal),
      show: (summary) => this.showSummary(summary),
      repeats: ({ at }) => at === undefined,
      timeOf: ({ at }) => at ?? Date.now(),
      retries: mayPassByItself,
      fail: (problem) => this.showProblem(problem, maxRead),
    });
  }

  async read({ seconds, maxRead }, signal) {
    const { request, subject } = this;
    const began = Date.now();
    const limit = new AbortController();
    const timer =
      seconds &&
      setTimeout(() => limit.abort(new Problem(408, "", `Reading all rows takes over ${seconds} s.`)), seconds * SECOND);
    const running = runSql({ ...request, max_read: maxRead }, AbortSignal.any([signal, limit.signal]));
    const summary = parseSummary(await running.finally(() => clearTimeout(timer)));
    // Lines need several rows of each key. Otherwise bars compare the keys.
    const hasSeries = summary.keyCount > 0 && summary.rowCount >= 2 * summary.keyCount;
    if (hasSeries && isReadByTime(subject.table)) summary.leaders = await readLeaders(subject, summary, signal);
    if (summary.rowCount > MOST_FOLLOWED_ROWS) this.#snapshots.set(request.sql, Object.assign(summary, { at: began }));
    return summary;
  }

  showProblem(problem, maxRead) {
    const onclick = () => this.summarize({ maxRead: problem.estimate ?? maxRead });
    const again = h(
      "button",
      { type: "button", onclick },
      problem.estimate ? `Read up to ${integer(problem.estimate)} rows` : "Read all rows",
    );
    const reason = problem.message.replace(/^./, (letter) => letter.toUpperCase()).replace(/\.?$/, ".");
    const advice =
      this.subject.table.time && (problem.estimate || problem.status === 408) ? " A shorter range has fewer rows." : "";
    replace(this.chart, empty("The view was not counted and sorted", reason + advice, again));
  }

  showSummary(summary) {
    this.sampling?.abort();
    const { table, order, range } = this.subject;
    const { rowCount, keyCount, rows, keys, leaders, warnings } = summary;
    const columnNamed = (name) => columnsOf(table).find((column) => column.name === name);
    const figure = (count, noun) => h("span", {}, h("strong", {}, integer(count)), ` ${noun}${count === 1 ? "" : "s"}`);
    const times = summary.first && [summary.first, summary.last].map((time) => valueText(time, columnNamed(table.time)));
    const hasRepeatedKeys = keyCount > 0 && keyCount < rowCount;
    refresh(
      this.figures,
      range.from === undefined ? null : h("span", {}, "In this range:"),
      figure(rowCount, "row"),
      hasRepeatedKeys ? figure(keyCount, "key") : null,
      times ? h("span", {}, `${table.time} from `, h("time", {}, times[0]), " to ", h("time", {}, times[1])) : null,
    );
    const extreme = `${nameExtreme(columnNamed(order.column).type, order)} values of ${order.column}`;
    const listed = hasRepeatedKeys
      ? `${plural(rows.length, "key")} with the ${extreme}, one row for each key`
      : `${plural(rows.length, "row")} with the ${extreme}`;
    const warned = warnings.map((text) => h("span", { class: "warned" }, `Warning: ${text}`));
    refresh(this.caption, rows.length ? `The ${listed}. Click a column to sort by it.` : null, warned);
    this.listRows(rows, keys);
    if (leaders) this.showLines(leaders, extreme);
    else replace(this.chart, this.drawBars(summary));
  }

  showLines({ keys, source, answers, range, resolutions, columns, units }, extreme) {
    const rows = listRows(source, answers);
    const { lines } = chartOf(source, rows, { isOfAllKeys: false, drawn: columns });
    const notes = [
      resolutions.length > 1 && `from ${resolutionLabel(source)}`,
      answers.some(({ next }) => next) && "only their newest rows",
    ];
    refresh(
      this.heading,
      `The ${plural(keys.length, "key")} with the ${extreme}`,
      h("small", {}, notes.filter(Boolean).join("; ")),
    );
    replace(this.chart, lines ? [this.heading, this.stack.element] : null);
    if (!lines) return;
    const colours = seriesColours(lines.series.map(({ joined }) => joined));
    const splitBy = splitPosition(lines.labels, new URLSearchParams());
    this.stack.show({ ...lines, ...shownRange(source, rows, range), colours, units: new Map(units), splitBy });
  }

  drawBars({ rows, keyCount, rowCount }) {
    const { table, order } = this.subject;
    const columns = columnsOf(table);
    const measure = columns.find(({ name, type }) => name === order.column && isNumeric(type));
    const labels = columns.filter(({ name, type }) => (table.key.length ? table.key.includes(name) : type === "text"));
    if (!measure || !labels.length) return null;
    const drawn = [...labels, measure];
    const whole = plural(keyCount || rowCount, table.key.length ? "key" : "row");
    const result = { columns: drawn, rows: rows.map((row) => drawn.map(({ name }) => row[name])) };
    return barsOf(result, (count) => `the ${count} ${nameExtreme(measure.type, order)} of ${whole}`);
  }

  /** With `keys`, the rows are sorted, and link to their keys. */
  listRows(rows, keys) {
    const { table, order } = this.subject;
    const columns = columnsOf(table);
    const heads = columns.map((column) => sortingHead(column, keys ? order : {}, (sort) => changed({ sort })));
    const cellOf = (row, key, column) => {
      const position = key ? table.key.indexOf(column.name) : -1;
      if (position < 0) return rowCell(row, column);
      return h("td", { class: "text" }, h("a", { href: changed({ key: joinKey(key) }) }, keyLabel([key[position]])));
    };
    const body = rows.map((row, i) =>
      h(
        "tr",
        {},
        columns.map((column) => cellOf(row, keys?.[i], column)),
      ),
    );
    refresh(this.rows, ...dataTable("result", "Rows", heads, body).children);
  }

  stop() {
    this.request = null;
    this.sampling?.abort();
    this.follower.clear();
  }

  close() {
    this.stop();
    this.stack.close();
  }
}

/** The rows of the leading keys in the range of a summary, from the view whose step suits it. */
async function readLeaders({ table, known, order, range }, { keys: rankedKeys, first, last }, signal) {
  const keys = rankedKeys.slice(0, DRAWN_KEYS).map(joinKey);
  const [from, newest] = [timeOf(first), timeOf(last)];
  const bounds =
    from === null || newest === null ? {} : { from: rfc3339(from), to: rfc3339(range.to ?? endOfRow(table, newest)) };
  const params = new URLSearchParams(bounds);
  if (numbersOf(table).some(({ name }) => name === order.column)) params.set("columns", order.column);
  return { keys, ...(await readSelection(table, known, params, keys, signal)) };
}

function nameExtreme(type, { isDescending }) {
  if (isNumeric(type)) return isDescending ? "largest" : "smallest";
  if (type === "timestamp" || type === "date") return isDescending ? "latest" : "earliest";
  return isDescending ? "last" : "first";
}
