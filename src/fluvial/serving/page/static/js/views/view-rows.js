// How the rows of a view are read, ordered and drawn. It follows from the view's key, time and order.

import { isNumeric } from "../cells.js";
import { barsOf, timeSeriesOf } from "./sql-chart.js";

/** The columns as /v1/sql describes them. Keys are labels, and a time without a zone is local, like a date. */
export function columnsOf(table) {
  const typeOf = (name, type) => {
    if (table.sql_types?.[name] === "TIMESTAMP") return "date";
    if (name === table.time) return table.sql_types?.[name] === "DATE" || type === "date" ? "date" : "timestamp";
    return table.key.includes(name) ? "text" : ({ decimal: "number", varint: "integer" }[type] ?? type);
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
  const keyOf = (row) => table.key.map((name) => row[name]).join();
  const hasOrder = table.time || table.order.length;
  return hasOrder ? rows : rows.sort((a, b) => keyOf(a).localeCompare(keyOf(b), "en", { numeric: true }));
}

/** Rows as arrays of some columns. */
const resultOf = (columns, rows) => ({ columns, rows: rows.map((row) => columns.map(({ name }) => row[name])) });

/** `lines` for a ChartStack, or else an element with `bars`, or neither. */
export function chartOf(table, rows) {
  const columns = columnsOf(table);
  const named = (names) => names.map((name) => columns.find((column) => column.name === name));
  const numbers = columns.filter(({ type }) => isNumeric(type));
  const key = named(table.key.filter((name) => name !== table.time));
  const texts = columns.filter(({ type }) => type === "text");
  if (isReadByTime(table)) {
    // Without a suitable key, the texts may tell the series apart.
    const drawBy = (labels) => timeSeriesOf(resultOf([...named([table.time]), ...labels, ...numbers], rows));
    return { lines: drawBy(key) ?? drawBy(texts) };
  }
  const ranking = numbers.filter(({ name }) => name === leadingOrder(table)?.column);
  const labels = table.order.length ? [...texts, ...named(table.time ? [table.time] : [])] : key;
  return { bars: labels.length ? barsOf(resultOf([...labels, ...ranking, ...numbers], rows)) : null };
}
