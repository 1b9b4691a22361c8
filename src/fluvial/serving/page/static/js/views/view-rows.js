// How the rows of a view are read, ordered and drawn. It follows from the view's key, time and order.

import { isNumeric } from "../cells.js";
import { compareKeys } from "../keys.js";
import { barsOf, timeSeriesOf } from "./sql-chart.js";

const SHARED_SCALE_FACTOR = 4;

/** The columns as /v1/sql describes them. Keys are labels, and a time without a zone is local, like a date. */
export function columnsOf(table) {
  const typeOf = (name, type) => {
    if (table.sql_types?.[name] === "TIMESTAMP") return "date";
    if (name === table.time) return table.sql_types?.[name] === "DATE" || type === "date" ? "date" : "timestamp";
    return table.key.includes(name) ? "text" : ({ decimal: table.sql_types?.[name] ?? "number", varint: "integer" }[type] ?? type);
  };
  return [...table.types].map(([name, type]) => ({ name, type: typeOf(name, type) }));
}

/** The first column of the view's order that differs within a series. */
const leadingOrder = (table) => table.order.find(({ column }) => column === table.time || !table.key.includes(column));

/** Whether the page reads the newest rows. Otherwise it reads the first ones in the view's order, as of a top ten. */
export const isReadByTime = (table) => Boolean(table.time) && (leadingOrder(table)?.column ?? table.time) === table.time;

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

/** Rows as arrays of some columns. */
const resultOf = (columns, rows) => ({ columns, rows: rows.map((row) => columns.map(({ name }) => row[name])) });

/** Whether columns can share an axis, as those of a pivot usually can. */
function haveOneScale(numbers, rows) {
  const sizes = numbers.map(({ name }) => rows.reduce((most, row) => Math.max(most, Math.abs(row[name] ?? 0)), 0));
  return new Set(numbers.map(({ type }) => type)).size === 1 && Math.max(...sizes) <= SHARED_SCALE_FACTOR * Math.min(...sizes);
}

/** One chart with a line for each of some columns. */
function drawColumns(time, numbers, rows) {
  const columns = [time, { name: "column", type: "text" }, { name: "value", type: numbers[0].type }];
  return timeSeriesOf({ columns, rows: numbers.flatMap(({ name }) => rows.map((row) => [row[time.name], name, row[name]])) });
}

/** `lines` for a ChartStack, or else an element with `bars`, or neither. */
export function chartOf(table, rows, { isOfAllKeys }) {
  const columns = columnsOf(table);
  const named = (names) => names.map((name) => columns.find((column) => column.name === name));
  const numbers = columns.filter(({ type }) => isNumeric(type));
  const key = named(table.key.filter((name) => name !== table.time));
  const texts = columns.filter(({ type }) => type === "text");
  if (isReadByTime(table)) {
    const [time] = named([table.time]);
    if (!texts.length && numbers.length > 1 && haveOneScale(numbers, rows)) return { lines: drawColumns(time, numbers, rows) };
    // Sorted, so that a series keeps its colour when another one gets the newest row.
    const drawBy = (labels) => timeSeriesOf(resultOf([time, ...labels, ...numbers], isOfAllKeys ? sortBy(labels.map(({ name }) => name), rows) : rows));
    // Without a suitable key, the texts may tell the series apart.
    return { lines: drawBy(key) ?? drawBy(texts) };
  }
  const ranking = numbers.filter(({ name }) => name === leadingOrder(table)?.column);
  const isKeyRepeated = key.length > 0 && splitRuns(table.key, rows).length < rows.length;
  const labels = table.order.length || isKeyRepeated ? [...texts, ...named(table.time ? [table.time] : [])] : key;
  return { bars: labels.length ? barsOf(resultOf([...labels, ...ranking, ...numbers], rows)) : null };
}
