// Rows of some series in a time range as columns for a chart, and insertion of live rows.

import { getJson, onNewKey, queryColumns, queryRows } from "./api.js";
import { endOf, trim, upsert } from "./chart/frame.js";
import { joinKey, splitKey } from "./keys.js";
import { chooseRollup } from "./resolution.js";
import { HOUR, MINUTE, YEAR, millis, rfc3339 } from "./time.js";

const BOOKKEEPING = ["window_end", "duplicates", "final", "generation", "source_offset"];
const ON_THE_WAY = 10;
// The longest month is so much longer than the shortest one, which is the step of its table.
const LONGEST_STEP = 1.11;
/** Marks a live row that stands for its deletion. */
export const DELETED = Symbol("deleted");

/** The starts of the hours of the keys' first and last rows, from the catalogue; null if they are not in it. */
async function extentOf(table, keys, signal) {
  const answers = await Promise.all(keys.map((joined) => getJson("/v1/series", { table: table.name, prefix: joined, limit: 1 }, signal)));
  const entries = answers.flatMap(({ series }, i) => series.filter((one) => joinKey(one.key) === keys[i] && one.last_seen));
  if (!entries.length) return null;
  return { first: Math.min(...entries.map((one) => millis(one.first_seen ?? one.last_seen))), last: Math.max(...entries.map((one) => millis(one.last_seen))) };
}

/**
 * Read some columns of some keys. `range` is that of `rangeOf`. Unless `resolution` is given, the range chooses among `rollups`.
 * @returns {{table, series, from, to, following, span}} series as {joined, key, columns}, rows by time; `span` is Infinity for all rows
 */
export async function load({ table, rollups, resolution, keys, columns, range }, signal) {
  const following = range.span !== undefined;
  const extent = following || range.to - range.from > YEAR ? await extentOf(table, keys, signal) : null;
  let { from, to, span } = range;
  if (following) {
    // The newest row starts within the last hour: read all of it, then keep the span that ends with that row.
    to = extent ? extent.last + HOUR : Date.now();
    if (extent && range.isDefault && to - extent.first < span) span = Infinity;
    from = span === Infinity ? (extent?.first ?? to - HOUR) : (extent?.last ?? to) - span;
  }
  const source = resolution ?? chooseRollup(table, rollups, { from: following && span < Infinity ? to - span : from, to, isWhole: span === Infinity });
  const step = source.step_ms ?? 1;
  // Each day or month of the range is a read, so long ones end where the rows do. The first window may begin before the range.
  const begin = Math.max(from - (span === Infinity ? Math.ceil(LONGEST_STEP * step) : step - 1), extent && source === table ? extent.first : -Infinity);
  const end = Math.max(begin + 1, Math.min(to, extent ? extent.last + HOUR : Infinity));
  const names = [...new Set([source.time, ...source.parts, ...columns, ...BOOKKEEPING])].filter((name) => source.types.has(name));
  const answer = await queryColumns({ table: source.name, key: keys, from: rfc3339(begin), to: rfc3339(end), order: "oldest", columns: names.join(",") }, signal);
  const series = keys.map((joined) => {
    const stored = answer.series.find((one) => joinKey(one.key) === joined)?.columns;
    return { joined, key: source.key.length ? splitKey(joined) : [], columns: Object.fromEntries(names.map((name) => [name, stored?.[name] ?? []])) };
  });
  const data = { table: source, series: source.parts.length ? series.flatMap((one) => divide(one, source)) : series, from, to, following, span };
  if (following) follow(data);
  return data;
}

/** Return a series for each combination of the key fields that are clustering columns, the most recent first. */
function divide({ key, columns }, table) {
  const parts = new Map();
  const names = Object.keys(columns);
  columns[table.time].forEach((_, row) => {
    const whole = [...key, ...table.parts.map((name) => String(columns[name][row]))];
    const joined = joinKey(whole);
    if (!parts.has(joined)) parts.set(joined, { joined, key: whole, columns: Object.fromEntries(names.map((name) => [name, []])) });
    for (const name of names) parts.get(joined).columns[name].push(columns[name][row]);
  });
  const newest = (part) => part.columns[table.time].at(-1);
  return [...parts.values()].sort((a, b) => newest(b) - newest(a) || a.joined.localeCompare(b.joined, "en", { numeric: true }));
}

export const rowCount = (table, series) => series.reduce((sum, { columns }) => sum + columns[table.time].length, 0);

/** Move the range to the newest span, which ends with the newest row. */
function follow(data) {
  const { table } = data;
  const filled = data.series.filter(({ columns }) => columns[table.time].length);
  if (!filled.length) return;
  data.to = filled.reduce((end, { columns }) => Math.max(end, endOf(table, columns, columns[table.time].length - 1)), -Infinity);
  data.from = data.span === Infinity ? filled.reduce((start, { columns }) => Math.min(start, columns[table.time][0]), Infinity) : data.to - data.span;
  // Sessions and events begin at any millisecond.
  if (!table.step_ms) [data.from, data.to] = [Math.floor(data.from / MINUTE) * MINUTE, Math.ceil(data.to / MINUTE) * MINUTE];
  for (const { columns } of filled) trim(table, columns, data.from);
}

/** Compare two versions of a row as Cassandra does; positive if `row` is the newer one. */
const compareVersions = (row, other) => row.generation - other.generation || row.source_offset - other.source_offset;

/**
 * Insert or delete a live row. Returns whether it belongs to one of the series, is within the range, and is not outdated:
 * a restarted worker publishes rows again that may have been corrected since.
 */
export function take(data, row) {
  const { table } = data;
  const joined = joinKey([...table.key, ...table.parts].map((name) => String(row[name])));
  const series = data.series.find((one) => one.joined === joined);
  const at = millis(row[table.time]);
  if (!series || Number.isNaN(at)) return false;
  if ((data.span !== Infinity && at + (table.step_ms ?? 1) <= data.from) || (!data.following && at >= data.to)) return false;
  const { columns } = series;
  const index = columns[table.time].lastIndexOf(at);
  const shown = { generation: columns.generation?.[index], source_offset: columns.source_offset?.[index] };
  const deletion = series.deletions?.get(at);
  if (compareVersions(row, shown) < 0 || (deletion && compareVersions(row, deletion) <= 0)) return false;
  if (row[DELETED]) {
    (series.deletions ??= new Map()).set(at, row);
    if (index >= 0) for (const values of Object.values(columns)) values.splice(index, 1);
  } else upsert(columns, table.time, { ...row, [table.time]: at, window_end: millis(row.window_end) });
  if (data.following) follow(data);
  return true;
}

/**
 * Read the newest windows again, then apply the live rows. A row that was not yet in Cassandra when `data` were read may
 * have been published before the subscription started.
 */
export async function catchUp(data, keys, live, signal) {
  const { table } = data;
  const newest = data.series.reduce((start, { columns }) => Math.max(start, columns[table.time].at(-1) ?? 0), data.from);
  const around = (table.parts.length ? 1 : ON_THE_WAY) * (table.step_ms ?? HOUR);
  const { rows } = await queryRows({ table: table.name, key: keys, from: rfc3339(newest - around), to: rfc3339(newest + around), order: "oldest" }, signal);
  for (const row of [...rows, ...live]) take(data, row);
}

const units = new Map();
onNewKey(() => units.clear());

/** Map from joined key to the unit of its field "value", if the table of its latest events has a column "unit". */
export async function unitsOf(latest, keys, signal) {
  if (!latest?.types.has("unit") || !keys.length) return new Map();
  const id = (joined) => `${latest.name},${joined}`;
  const missing = keys.filter((joined) => !units.has(id(joined)));
  if (missing.length) {
    const { series } = await queryColumns({ table: latest.name, key: missing, columns: "unit" }, signal);
    for (const { key, columns } of series) units.set(id(joinKey(key)), columns.unit?.[0]);
  }
  return new Map(keys.map((joined) => [joined, units.get(id(joined))]));
}
