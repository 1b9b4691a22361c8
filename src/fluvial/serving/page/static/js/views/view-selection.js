// What the address selects of a view: its columns, its time range, and the view of the same measure that suits this range.

import { getJson, queryRows } from "../api.js";
import { defaultColumns, mainColumn } from "../chart/panels.js";
import { joinKey } from "../keys.js";
import { rangeOf } from "../range.js";
import { chooseResolution, resolutionsWith, sameMeasure } from "../resolution.js";
import { timeOf } from "../tables.js";
import { numbersOf } from "./view-rows.js";

/**
 * @returns {{chosen, asked, range, queried, resolutions, override, source, columns}} `chosen` are columns of the view, and `columns`
 *   their names in `source`, whose rows are read. `asked` is from `rangeOf`. `range` and `queried` are {from, to}, or else empty.
 */
export async function selectRows(table, known, params, keys, signal) {
  const named = numbersOf(table).filter(({ name }) => params.get("columns")?.split(",").includes(name));
  const chosen = named.length ? named : defaultColumns(numbersOf(table));
  // Columns that nobody has asked for must not prevent a switch.
  const resolutions = resolutionsWith(table, known, named.length || !chosen.length ? named : [mainColumn(chosen)]);
  const asked = table.time ? rangeOf(params) : {};
  let range = asked.from === undefined ? {} : asked;
  if (asked.span && resolutions.length) range = await findSpan(resolutions, keys, asked.span, signal);
  const override = resolutions.find(({ name }) => name === params.get("resolution"));
  const source = override ?? (range.from === undefined ? table : chooseResolution(table, resolutions, range));
  // The first row of a coarser view can begin before the range.
  const queried = range.from !== undefined && source.step_ms > table.step_ms ? { ...range, from: range.from - source.step_ms + 1 } : range;
  const columns = chosen.map((column) => (source === table ? column : sameMeasure(source, column))?.name).filter(Boolean);
  return { chosen, asked, range, queried, resolutions, override, source, columns };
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
    const to = Math.max(...newest) + table.step_ms;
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

/** Map from joined key to the unit of its field "value", if the view of the latest rows has a column "unit". */
export async function unitsOf(latest, keys, signal) {
  if (!latest?.types.has("unit") || !keys.length) return new Map();
  // Without units, the chart is still correct.
  const { rows } = await queryRows({ table: latest.name, key: keys }, signal).catch(() => ({ rows: [] }));
  return new Map(rows.map((row) => [joinKey(latest.key.map((name) => String(row[name]))), row.unit]));
}
