// The statement that summarizes a large view: its size, and the keys that come first by one column.

import { quoteName } from "../sql/words.js";
import { rfc3339, toWall } from "../time.js";
import { mainOrder } from "./view-rows.js";

export const LISTED_ROWS = 100;

/** The order that the parameter `sort` names, such as "-total", or else the view's main one: {column, isDescending}. */
export function chosenOrder(table, sort) {
  const named = [...table.types.keys()].find((name) => sort === name || sort === `-${name}`);
  return named === undefined ? mainOrder(table) : { column: named, isDescending: sort !== named };
}

function sortClause(table, { column, isDescending }) {
  const name = quoteName(column);
  // A division by zero would otherwise lead the list, with values that JSON cannot show.
  const value = ["float", "double"].includes(table.types.get(column)) ? `if(isfinite(${name}), ${name}, NULL)` : name;
  return `${value} ${isDescending ? "DESC" : "ASC"}`;
}

function sourceClause(table, { from, to }) {
  const isLocal = ["DATE", "TIMESTAMP"].includes(table.sql_types?.[table.time]);
  const literal = (ms) => (isLocal ? `TIMESTAMP '${rfc3339(toWall(ms)).replace("Z", "")}'` : `TIMESTAMPTZ '${rfc3339(ms)}'`);
  const bounds = [[">=", from], ["<", to]].filter(([, ms]) => ms !== undefined).map(([operator, ms]) => `${quoteName(table.time)} ${operator} ${literal(ms)}`);
  return `FROM ${quoteName(table.name)}${bounds.length ? `\nWHERE ${bounds.join(" AND ")}` : ""}`;
}

/** The first rows in an order, at most one of each key. Unlike a sum or a mean, that suits every kind of value. */
export function rankingStatement(table, order, range) {
  const key = table.key.map(quoteName);
  const sort = sortClause(table, order);
  const newestOfEqual = table.time ? `, ${quoteName(table.time)} DESC` : "";
  const onePerKey = key.length ? `QUALIFY row_number() OVER (PARTITION BY ${key.join(", ")} ORDER BY ${sort}${newestOfEqual}) = 1\n` : "";
  return `${sourceClause(table, range)}\n${onePerKey}ORDER BY ${[sort, ...key].join(", ")}\nLIMIT ${LISTED_ROWS}`;
}

/** The ranking with the totals in each row. One statement reads the view only once. */
export function summaryStatement(table, order, range) {
  const key = table.key.map(quoteName);
  const time = table.time ? quoteName(table.time) : "NULL::TIMESTAMP";
  // As texts, all types of keys are exact, and have the form that /v1/query accepts.
  const parts = key.map((name) => String.raw`coalesce(regexp_replace(${name}::VARCHAR, '^\\*\(null\)$', '\\\0'), '(null)')`);
  const keyCount = key.length ? `count(DISTINCT row(${key.join(", ")}))` : "0";
  return [
    `SELECT *, [${parts.join(", ")}]::VARCHAR[] AS fluvial_key`,
    `FROM (SELECT count(*) AS fluvial_rows, ${keyCount} AS fluvial_keys, min(${time}) AS fluvial_first, max(${time}) AS fluvial_last ${sourceClause(table, range)})`,
    `CROSS JOIN (${rankingStatement(table, order, range)})`,
    `ORDER BY ${[sortClause(table, order), ...key].join(", ")}`,
  ].join("\n");
}

/** The response to `summaryStatement` as {rows, keys, rowCount, keyCount, first, last, warnings}; `keys` has the parts of each row's key. */
export function parseSummary({ columns, rows: arrays, warnings = [] }) {
  const rows = arrays.map((values) => Object.fromEntries(columns.map(({ name }, i) => [name, values[i]])));
  const { fluvial_rows: rowCount = 0, fluvial_keys: keyCount = 0, fluvial_first: first, fluvial_last: last } = rows[0] ?? {};
  return { rows, keys: rows.map((row) => row.fluvial_key), rowCount, keyCount, first, last, warnings };
}
