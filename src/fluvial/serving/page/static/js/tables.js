// What the page knows about tables: their columns in Cassandra, combined with what the declarations say about them.

import { Problem, getJson, onNewKey } from "./api.js";

const NUMBERS = new Set(["tinyint", "smallint", "int", "bigint", "float", "double"]);
const BOOKKEEPING = new Set(["window_start", "window_end", "duplicates", "final", "generation", "source_partition", "source_offset"]);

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
 * Map from name to table, the declared ones first. A table has the members of /v1/declaration, `key` (names), `time`, `order`,
 * `needs_key`, `types` (by column), `isDeclared` and `isView`. Its `columns` also have `type` and `isNumber`.
 */
export const tables = once(async () => {
  const [{ tables: pipelines, views }, { tables: stored }] = await Promise.all([declaration(), getJson("/v1/tables")]);
  const declared = [...views, ...pipelines];
  const position = (table) => (declared.findIndex(({ name }) => name === table.name) + 1 || Infinity);
  const sorted = stored.toSorted((a, b) => position(a) - position(b) || 0);
  return new Map(sorted.map((table) => [table.name, combine(table, declared.find(({ name }) => name === table.name))]));
});

export async function tableNamed(name) {
  const table = (await tables()).get(name);
  if (!table) throw new Problem(0, "Not found", `There is no view or pipeline “${name}” that you may read.`, "Choose another one. `fluvial init` creates the declared ones.");
  return table;
}

function combine(stored, declared) {
  const types = new Map(stored.columns.map(({ name, type }) => [name, type]));
  const key = stored.key.map(({ name }) => name);
  const described = declared?.window ? declared : { ...guessDeclaration(stored, types, key), ...declared };
  // Before `fluvial apply`, a declared column may not exist yet.
  const columns = described.columns.filter(({ name }) => types.has(name)).map((column) => ({ ...column, type: types.get(column.name), isNumber: NUMBERS.has(types.get(column.name)) }));
  return { ...described, name: stored.name, key, time: stored.time, order: stored.order ?? [], needs_key: stored.needs_key, types, columns, isDeclared: Boolean(declared), isView: Boolean(declared?.sql_types) || !stored.time };
}

/** A table whose pipeline does not run is not listed, but links to it work. */
function guessDeclaration(stored, types, key) {
  const window = stored.bucket === null ? "latest" : stored.window_ms ? "tiling" : types.has("window_end") ? "session" : "event";
  const names = [...types.keys()].filter((name) => !BOOKKEEPING.has(name) && !key.includes(name) && name !== stored.time);
  return { window, window_text: "not declared", step_ms: stored.window_ms, parts: [], rollups: [], columns: names.map((name) => ({ name, role: "other" })) };
}

export const hasHistory = (table) => table.window !== "latest";

/** Tables for the overview of a fleet: those of latest events, and the finest windows of devices that have no such table. */
export const fleetTables = (declared) => [
  ...declared.filter((table) => !hasHistory(table) && !table.isView),
  ...declared.filter((table) => table.has_devices && table.window === "tiling" && !table.latest && !table.parts.length && (table.rollups[0] ?? table.name) === table.name),
];
