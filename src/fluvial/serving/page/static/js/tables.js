// What the page knows about views: their columns in Cassandra, combined with what the declarations say about them.

import { Problem, getJson, onNewKey } from "./api.js";
import { DAY, MINUTE, SECOND, fromWall, parseInstant, toWall } from "./time.js";

// Every tab asks for these with each of its reads, and so follows added, edited and removed views.
const KEPT_MS = 8 * SECOND;
let onLoaded = () => {};

/** A function that loads something, and keeps it for a few seconds. It has the method `forget`. */
function cached(load) {
  let loading = null;
  const get = () => {
    if (loading) return loading;
    const attempt = (loading = load());
    const expire = () => loading === attempt && get.forget();
    attempt.then(() => setTimeout(expire, KEPT_MS), expire);
    return attempt;
  };
  get.forget = () => {
    loading = null;
  };
  onNewKey(get.forget);
  return get;
}

/** The response of /v1/declaration. It does not need Cassandra. */
export const declaration = cached(async () => {
  const declared = await getJson("/v1/declaration");
  onLoaded(declared);
  return declared;
});

export function onDeclaration(listener) {
  onLoaded = listener;
}

/**
 * Map from name to view, the declared ones first. A view has the members of /v1/declaration and of its `series`, `key` (names),
 * `time`, `order`, `needs_key`, `types` (by column) and `isDeclared`.
 */
export const tables = cached(async () => {
  const [{ views }, { tables: stored }] = await Promise.all([declaration(), getJson("/v1/tables")]);
  const position = (table) => views.findIndex(({ name }) => name === table.name) + 1 || Infinity;
  const sorted = stored.toSorted((a, b) => position(a) - position(b) || 0);
  return new Map(sorted.map((table) => [table.name, combine(table, views[position(table) - 1])]));
});

export async function tableNamed(name) {
  if (!(await tables()).has(name)) {
    // It may have been added a moment ago.
    declaration.forget();
    tables.forget();
  }
  const table = (await tables()).get(name);
  if (table) return table;
  throw new Problem(
    404,
    "Not found",
    `There is no view “${name}” that you may read.`,
    "Choose another one. `fluvial apply` creates the declared ones.",
  );
}

/** A view that does not run is not listed, but links to it work. */
function combine({ name, key, time, order = [], needs_key: needsKey, columns }, declared) {
  const types = new Map(columns.map((column) => [column.name, column.type]));
  return {
    measures: [],
    resolutions: [],
    ...declared,
    ...declared?.series,
    name,
    key: key.map((column) => column.name),
    time,
    order,
    needs_key: needsKey,
    types,
    isDeclared: Boolean(declared),
  };
}

/** The time of a row in epoch ms; null if it has none. A date, and a time without a zone, are local. */
export const timeOf = (value) => (typeof value === "number" ? value : parseInstant(value, fromWall));

export const hasDates = (table) => table.sql_types?.[table.time] === "DATE" || table.types.get(table.time) === "date";

/** Whether the time of a view is a date or has no zone. */
export const hasLocalTimes = (table) => hasDates(table) || table.sql_types?.[table.time] === "TIMESTAMP";

/** The end of the row that begins at a time. A row without a length ends with its minute. */
export function endOfRow(table, time) {
  const step = table.step_ms ?? (hasDates(table) ? DAY : null);
  if (!step) return Math.floor(time / MINUTE + 1) * MINUTE;
  // A local day can have 23 or 25 hours.
  return hasLocalTimes(table) || (table.zone && step % DAY === 0) ? fromWall(toWall(time) + step) : time + step;
}

/** The declared views that show a fleet: those of latest rows, and the finest series of devices that have no such view. */
export const fleetViews = (views) => [
  ...views.filter(({ series }) => series && !series.step_ms),
  ...views.filter(({ name, series }) => series?.has_devices && !series.latest && series.resolutions[0] === name),
];
