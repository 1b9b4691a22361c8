// Statements over a view: for the rows on screen, and for the size and the leading keys of a large one.

import { splitKey } from "../keys.js";
import { parameter } from "../router.js";
import { quoteName } from "../sql/words.js";
import { hasLocalTimes } from "../tables.js";
import { rfc3339, toWall } from "../time.js";
import { NULL } from "../values.js";
import { isReadByTime, mainOrder } from "./view-rows.js";

export const LISTED_ROWS = 100;

/** The order that the parameter `sort` names, such as "-total", or else the view's main one: {column, isDescending}. */
export function chosenOrder(table, params) {
  const findColumn = (sort) => [...table.types.keys()].find((name) => sort === name || sort === `-${name}`);
  const column = parameter(params, "sort", findColumn, `a column of ${table.name}`);
  return column === null ? mainOrder(table) : { column, isDescending: params.get("sort") !== column };
}

function sortClause(table, { column, isDescending }) {
  const name = quoteName(column);
  // A division by zero would otherwise lead the list, with values that no chart can show.
  const value = ["float", "double"].includes(table.types.get(column)) ? `if(isfinite(${name}), ${name}, NULL)` : name;
  return `${value} ${isDescending ? "DESC" : "ASC"}`;
}

/** The condition for one part of a key, from its name in /v1/query. DuckDB casts the text to the type of the column. */
function partCondition(column, part) {
  const quote = (text) => `'${text.replaceAll("'", "''")}'`;
  if (part === NULL) return `${quoteName(column)} IS NULL`;
  // The name of a long text is its beginning and a digest.
  const [, beginning] = /^(.{200})[0-9a-f]{32}\(long\)$/su.exec(part) ?? [];
  if (beginning) return `starts_with(${quoteName(column)}, ${quote(beginning)})`;
  return `${quoteName(column)} = ${quote(part.replace(/^\\(\\*\(null\))$/, "$1"))}`;
}

function sourceClause(table, { from, to }, keys = []) {
  const literal = (ms) =>
    hasLocalTimes(table) ? `TIMESTAMP '${rfc3339(toWall(ms)).replace("Z", "")}'` : `TIMESTAMPTZ '${rfc3339(ms)}'`;
  const ofKeys = keys.map((key) =>
    splitKey(key)
      .map((part, i) => partCondition(table.key[i], part))
      .join(" AND "),
  );
  const conditions = [
    ofKeys.length > 1 ? `(${ofKeys.join("\n    OR ")})` : ofKeys[0],
    from !== undefined && `${quoteName(table.time)} >= ${literal(from)}`,
    to !== undefined && `${quoteName(table.time)} < ${literal(to)}`,
  ].filter(Boolean);
  return `FROM ${quoteName(table.name)}${conditions.length ? `\nWHERE ${conditions.join("\n  AND ")}` : ""}`;
}

/** The rows of some keys, or of all, in a range. */
export function selectionStatement(table, keys, range) {
  const order = isReadByTime(table) ? `\nORDER BY ${quoteName(table.time)} DESC` : "";
  return `${sourceClause(table, range, keys)}${order}\nLIMIT 1000`;
}

/** The first rows in an order, at most one of each key. Unlike a sum or a mean, that suits every kind of value. */
export function rankingStatement(table, order, range) {
  const key = table.key.map(quoteName);
  const sort = sortClause(table, order);
  const newestOfEqual = table.time ? `, ${quoteName(table.time)} DESC` : "";
  const onePerKey = key.length
    ? `QUALIFY row_number() OVER (PARTITION BY ${key.join(", ")} ORDER BY ${sort}${newestOfEqual}) = 1\n`
    : "";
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
  return {
    rows,
    keys: rows.map((row) => row.fluvial_key),
    rowCount: Number(rowCount),
    keyCount: Number(keyCount),
    first,
    last,
    warnings,
  };
}
