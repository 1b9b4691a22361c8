// How the rows of a view are read, ordered and drawn. It follows from the view's key, time and order.

import { query } from "../api.js";
import { cell } from "../cells.js";
import { defaultColumns } from "../chart/panels.js";
import { plural } from "../format.js";
import { compareKeys } from "../keys.js";
import { rfc3339, zone } from "../time.js";
import { isNumeric, toNumber } from "../values.js";
import { MOST_BARS, MOST_SERIES, barsOf, timeSeriesOf } from "./sql-chart.js";

const SHARED_SCALE_FACTOR = 4;
// Numbers that name or place something, rather than measure it.
const LABEL_NAME = /(^|_)(id|code|zip|year|month|lat|latitude|lon|lng|longitude)$/i;

const TYPES_BY_CQL = {
  ...Object.fromEntries(["tinyint", "smallint", "int", "bigint", "varint"].map((name) => [name, "integer"])),
  ...Object.fromEntries(["decimal", "timestamp", "date", "boolean", "text"].map((name) => [name, name])),
  float: "number",
  double: "number",
};

/** The columns as /v1/sql describes them. Keys are labels, so they have the type "text". */
export function columnsOf(table) {
  return [...table.types].map(([name, cqlType]) => {
    const sqlType = table.sql_types?.[name];
    if (name === table.time) return { name, type: sqlType === "DATE" || cqlType === "date" ? "date" : "timestamp" };
    if (table.key.includes(name)) return { name, type: "text" };
    const item = /^(FLOAT|DOUBLE)\[\]$/.test(sqlType) || /list<(float|double)>/.test(cqlType) ? "number" : undefined;
    return { name, type: TYPES_BY_CQL[cqlType] ?? "other", item };
  });
}

/** The columns that can be drawn, with what they measure if that is known. */
export const numbersOf = (table) =>
  columnsOf(table)
    .filter(({ type }) => isNumeric(type))
    .map((column) => ({ role: "other", ...table.measures.find(({ name }) => name === column.name), ...column }));

export const rowCell = (row, column) => cell(row[column.name], column);

/** The first column of the view's order that differs within a series. */
const leadingOrder = (table) => table.order.find(({ column }) => column === table.time || !table.key.includes(column));

/** Whether the page reads the newest rows. Otherwise it reads the first ones in the view's order, as of a top ten. */
export const isReadByTime = (table) => Boolean(table.time) && (leadingOrder(table)?.column ?? table.time) === table.time;

/** What a view is ranked by, as {column, isDescending}: its own order, or else its mean, its first number, its time or its first column. */
export function mainOrder(table) {
  const own = leadingOrder(table);
  if (own && own.column !== table.time && table.types.has(own.column))
    return { column: own.column, isDescending: own.is_descending };
  const numbers = numbersOf(table).filter(({ name }) => !LABEL_NAME.test(name));
  // Beside a mean, a count only says how many readings it has.
  const measure = (numbers.find(({ role }) => role === "mean") ?? numbers[0])?.name ?? table.time;
  return { column: measure ?? [...table.types.keys()][0], isDescending: Boolean(measure) };
}

/** The parameters of /v1/query for some keys, or all, and a range. Without an end, the limit selects the newest rows. */
export function queryOf(table, keys, { from, to }) {
  return { table: table.name, key: keys, ...(to === undefined ? {} : { from: rfc3339(from), to: rfc3339(to), zone: zone() }) };
}

/** @returns {{rows, next: boolean}} Cursors differ each time, so `next` only says whether there are further rows. */
export async function readRows(table, { keys, range, limit }, signal) {
  const { rows, next } = await query(
    { ...queryOf(table, keys, range), order: isReadByTime(table) ? "newest" : null, limit },
    signal,
  );
  return { rows, next: Boolean(next) };
}

/** The rows of some responses, in the order in which they are listed. */
export function listRows(table, answers) {
  const isOldestFirst = isReadByTime(table) && leadingOrder(table)?.is_descending === false;
  const rows = answers.flatMap((answer) => (isOldestFirst ? answer.rows.toReversed() : answer.rows));
  const ordering = [...(isReadByTime(table) ? [table.time] : []), ...table.order.map(({ column }) => column)];
  if (ordering.some((name) => !table.types.has(name))) return rows;
  // Rows that are equal in the view's order arrive in that of their hashes.
  return splitRuns(ordering, rows).flatMap((run) => sortBy([...table.key, ...table.types.keys()], run));
}

/** Divide rows wherever one of some columns changes. */
function splitRuns(names, rows) {
  const starts = [...rows.keys()].filter((i) => i === 0 || names.some((name) => rows[i][name] !== rows[i - 1][name]));
  return starts.map((start, i) => rows.slice(start, starts[i + 1]));
}

function sortBy(names, rows) {
  const keyOf = (row) => names.map((name) => row[name]);
  return rows.toSorted((a, b) => compareKeys(keyOf(a), keyOf(b)));
}

function sortDescending({ name }, rows) {
  const valueOf = (row) => toNumber(row[name]) ?? -Number.MAX_VALUE;
  return rows.toSorted((a, b) => valueOf(b) - valueOf(a));
}

/** Begin with as many series as a chart has: those with the largest values. They are sorted by name, so that they keep their colours. */
function putLargestFirst(labels, measure, rows) {
  const series = [
    ...Map.groupBy(sortDescending(measure, rows), (row) => JSON.stringify(labels.map((name) => row[name]))).values(),
  ];
  return [...sortBy(labels, series.slice(0, MOST_SERIES).flat()), ...series.slice(MOST_SERIES).flat()];
}

/** Rows as arrays of some columns. */
const resultOf = (columns, rows) => ({ columns, rows: rows.map((row) => columns.map(({ name }) => row[name])) });

/** Whether columns can share an axis, as those of a pivot usually can. */
function haveOneScale(numbers, rows) {
  const sizes = numbers.map(({ name }) => rows.reduce((most, row) => Math.max(most, Math.abs(toNumber(row[name]) ?? 0)), 0));
  return new Set(numbers.map(({ type }) => type)).size === 1 && Math.max(...sizes) <= SHARED_SCALE_FACTOR * Math.min(...sizes);
}

/** One chart with a line for each of some columns. */
function drawColumns(time, numbers, rows) {
  const columns = [time, { name: "column", type: "text" }, { name: "value", type: numbers[0].type }];
  return timeSeriesOf({ columns, rows: numbers.flatMap(({ name }) => rows.map((row) => [row[time.name], name, row[name]])) });
}

/** `lines` for a ChartStack, or else an element with `bars`, or neither. `drawn` names the numbers of lines. */
export function chartOf(table, rows, { isOfAllKeys, drawn }) {
  const columns = columnsOf(table);
  const named = (names) => names.map((name) => columns.find((column) => column.name === name));
  const allNumbers = numbersOf(table);
  const numbers = allNumbers.filter(({ name }) => !isReadByTime(table) || !drawn || drawn.includes(name));
  const measure = numbers.find(({ name }) => name === mainOrder(table).column) ?? numbers[0];
  if (!measure) return {};
  const key = named(table.key.filter((name) => name !== table.time));
  const texts = columns.filter(({ type }) => type === "text");
  if (isReadByTime(table)) {
    const [time] = named([table.time]);
    const hasMean = numbers.some(({ role }) => role === "mean");
    if (!texts.length && !hasMean && numbers.length > 1 && haveOneScale(numbers, rows))
      return { lines: drawColumns(time, numbers, rows) };
    const final = table.types.get("final") === "boolean" ? [{ name: "final", type: "final" }] : [];
    const drawBy = (labels) => {
      const ordered = isOfAllKeys
        ? putLargestFirst(
            labels.map(({ name }) => name),
            measure,
            rows,
          )
        : rows;
      return timeSeriesOf(resultOf([time, ...labels, ...(drawn ? numbers : defaultColumns(numbers)), ...final], ordered), {
        step: table.step_ms,
        mostColumns: Infinity,
      });
    };
    // Without a suitable key, the texts may tell the series apart.
    const lines = drawBy(key) ?? drawBy(texts);
    // With one row for each key, as of its latest reading, bars compare the keys.
    if (lines || !key.length || new Set(rows.map((row) => JSON.stringify(table.key.map((name) => row[name])))).size < rows.length)
      return { lines };
  }
  const isKeyRepeated = key.length > 0 && splitRuns(table.key, rows).length < rows.length;
  const labels = table.order.length || isKeyRepeated ? [...texts, ...named(table.time ? [table.time] : [])] : key;
  if (!labels.length) return {};
  const shown = [...labels, measure];
  if (table.order.length || rows.length <= MOST_BARS) return { bars: barsOf(resultOf(shown, rows)) };
  return {
    bars: barsOf(
      resultOf(shown, sortDescending(measure, rows)),
      (count) => `the ${count} largest of ${plural(rows.length, "row")}`,
    ),
  };
}
