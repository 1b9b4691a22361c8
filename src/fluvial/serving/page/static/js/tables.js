// What the page knows about views: their columns in Cassandra, combined with what the declarations say about them.

import { Problem, getJson, onNewKey } from "./api.js";
import { fromWall, parseInstant } from "./time.js";

/** A function that loads something once, and again after a failure or with another API key. */
function once(load) {
  let loading = null;
  onNewKey(() => (loading = null));
  return () => {
    const attempt = (loading ??= load());
    return attempt.catch((problem) => {
      if (loading === attempt) loading = null;
      throw problem;
    });
  };
}

/** The response of /v1/declaration. It does not need Cassandra. */
export const declaration = once(() => getJson("/v1/declaration"));

/**
 * Map from name to view, the declared ones first. A view has the members of /v1/declaration and of its `series`, `key` (names),
 * `time`, `order`, `needs_key`, `types` (by column) and `isDeclared`.
 */
export const tables = once(async () => {
  const [{ views }, { tables: stored }] = await Promise.all([declaration(), getJson("/v1/tables")]);
  const position = (table) => views.findIndex(({ name }) => name === table.name) + 1 || Infinity;
  const sorted = stored.toSorted((a, b) => position(a) - position(b) || 0);
  return new Map(sorted.map((table) => [table.name, combine(table, views[position(table) - 1])]));
});

export async function tableNamed(name) {
  const table = (await tables()).get(name);
  if (!table) throw new Problem(0, "Not found", `There is no view “${name}” that you may read.`, "Choose another one. `fluvial init` creates the declared ones.");
  return table;
}

/** A view that does not run is not listed, but links to it work. */
function combine({ name, key, time, order = [], needs_key: needsKey, columns }, declared) {
  const types = new Map(columns.map((column) => [column.name, column.type]));
  return { measures: [], resolutions: [], ...declared, ...declared?.series, name, key: key.map((column) => column.name), time, order, needs_key: needsKey, types, isDeclared: Boolean(declared) };
}

/** The time of a row in epoch ms; null if it has none. A date, and a time without a zone, are local. */
export const timeOf = (value) => (typeof value === "number" ? value : parseInstant(value, fromWall));

/** The declared views that show a fleet: those of latest rows, and the finest series of devices that have no such view. */
export const fleetViews = (views) => [
  ...views.filter(({ series }) => series && !series.step_ms),
  ...views.filter(({ name, series }) => series?.has_devices && !series.latest && series.resolutions[0] === name),
];
