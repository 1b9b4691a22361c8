// What the address selects of a view: its columns, its time range, and the view of the same measure that suits this range.

import { getJson, queryRows } from "../api.js";
import { defaultColumns, mainColumn } from "../chart/panels.js";
import { joinKey, keyOfRow } from "../keys.js";
import { rangeOf } from "../range.js";
import { MOST_ROWS, chooseResolution, resolutionsWith, rowsPerKey, sameMeasure } from "../resolution.js";
import { parameter } from "../router.js";
import { endOfRow, timeOf } from "../tables.js";
import { numbersOf, readRows } from "./view-rows.js";

/**
 * Read the rows of some keys, or of all.
 * @returns {{chosen, asked, range, queried, resolutions, override, source, columns, answers, units}} `chosen` are columns of the
 *   view, and `columns` their names in `source`, whose rows are in `answers`. `asked` is from `rangeOf`. `range` and `queried` are
 *   {from, to}, or else empty.
 */
export async function readSelection(table, known, params, keys, signal) {
  const named =
    parameter(params, "columns", (text) => findColumns(table, text), `a list of numeric columns of ${table.name}`) ?? [];
  const chosen = named.length ? named : defaultColumns(numbersOf(table));
  // Columns that nobody has asked for must not prevent a switch.
  const resolutions = resolutionsWith(table, known, named.length || !chosen.length ? named : [mainColumn(chosen)]);
  const asked = table.time ? rangeOf(params) : {};
  let range = asked.from === undefined ? {} : asked;
  const isWhole = asked.span === Infinity && resolutions.length < 2;
  if (asked.span && !isWhole) range = await findSpan(resolutions.length ? resolutions : [table], keys, asked.span, signal);
  const findResolution = (name) => resolutions.find((view) => view.name === name);
  const override = parameter(params, "resolution", findResolution, "a view with the chosen columns");
  const mostRows = resolutions.length > 1 ? rowsPerKey(keys.length) : MOST_ROWS;
  const source = override ?? (range.from === undefined ? table : chooseResolution(table, resolutions, range, mostRows));
  // The first row of a coarser view can begin before the range.
  const queried =
    range.from !== undefined && source.step_ms > table.step_ms ? { ...range, from: range.from - source.step_ms + 1 } : range;
  const columns = chosen.map((column) => (source === table ? column : sameMeasure(source, column))?.name).filter(Boolean);
  const limit = range.from === undefined ? mostRows : MOST_ROWS;
  const groups = keys.length ? keys.map((key) => [key]) : [[]];
  const [units, ...answers] = await Promise.all([
    readUnits(known.get(table.latest), keys, signal),
    ...groups.map((group) => readRows(source, { keys: group, range: queried, limit }, signal)),
  ]);
  return { chosen, asked, range, queried, resolutions, override, source, columns, answers, units };
}

function findColumns(table, text) {
  const names = new Set(text.split(","));
  const columns = numbersOf(table).filter(({ name }) => names.has(name));
  return columns.length === names.size ? columns : null;
}

/** The range of a span that ends with the newest row of some keys; empty if they have none. */
async function findSpan(resolutions, keys, span, signal) {
  const edgesOf = async (table, order) => {
    const ask = (key) => getJson("/v1/query", { table: table.name, key, columns: table.time, order, limit: 1 }, signal);
    const answers = await Promise.all((keys.length ? keys : [null]).map(ask));
    return answers.map(({ rows }) => timeOf(rows[0]?.[table.time])).filter((time) => time !== null);
  };
  // Finer views are more exact, but their rows may have expired.
  for (const [position, table] of resolutions.entries()) {
    const newest = await edgesOf(table, "newest");
    if (!newest.length) continue;
    const to = endOfRow(table, Math.max(...newest));
    if (span < Infinity) return { from: to - span, to };
    let from = Math.min(...newest);
    for (const view of resolutions.slice(position)) {
      const oldest = Math.min(...(await edgesOf(view, "oldest")));
      // A coarser row begins before its first event, so it counts only if it also ends before the finer rows.
      if (oldest + view.step_ms <= from) from = oldest;
    }
    return { from, to };
  }
  return {};
}

/** Pairs of a joined key and the unit of its field "value", if the view of the latest rows has a column "unit". */
async function readUnits(latest, keys, signal) {
  if (!latest?.types.has("unit") || !keys.length) return [];
  // Without units, the chart is still correct.
  const rows = await queryRows({ table: latest.name, key: keys }, signal).catch(() => []);
  return rows.map((row) => [joinKey(keyOfRow(latest, row)), row.unit]);
}
