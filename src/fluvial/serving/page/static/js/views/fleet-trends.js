// Sparklines of the devices on screen.

import { queryColumns } from "../api.js";
import { defaultColumns, mainColumn } from "../chart/panels.js";
import { batchesOf, joinKey } from "../keys.js";
import { sparkline } from "../spark.js";
import { timeOf } from "../tables.js";
import { duration, rfc3339 } from "../time.js";
import { numbersOf } from "./view-rows.js";

const WINDOWS = 48;

/** The view with the finest windows of a fleet's series; undefined if there is none. */
export function historyOf(table, known) {
  if (table.step_ms) return table;
  const twins = [...known.values()].filter((other) => other.latest === table.name);
  return twins.sort((a, b) => a.step_ms - b.step_ms)[0];
}

/** The trends of the first chart of `history` up to `to`: {title(), read(keys, signal), draw(joined)}; null without a chart. */
export function trendsOf(history, to, earlier) {
  const columns = history ? defaultColumns(numbersOf(history)) : [];
  if (!columns.length) return null;
  const { name, role } = mainColumn(columns);
  const from = to - WINDOWS * history.step_ms;
  // The `earlier` trends stay on screen until these are read.
  const points = earlier?.points ?? new Map();
  const readKeys = new Set();
  // The charts begin with the first row, if all are newer than the range.
  let first = Math.max(from, earlier?.first() ?? to - history.step_ms);
  return {
    points,
    first: () => first,
    title: () => `${name}, ${duration(Math.ceil((to - first) / history.step_ms) * history.step_ms)}`,
    async read(keys, signal) {
      for (const key of batchesOf(keys.filter((joined) => !readKeys.has(joined)))) {
        const { series } = await queryColumns(
          {
            table: history.name,
            key,
            from: rfc3339(from),
            to: rfc3339(to + 1),
            order: "oldest",
            columns: `${history.time},${name}`,
          },
          signal,
        );
        for (const one of series)
          points.set(
            joinKey(one.key),
            one.columns[history.time].map((time, row) => [timeOf(time), one.columns[name][row]]),
          );
        for (const joined of key) readKeys.add(joined);
        first = Math.min(first, ...series.map((one) => timeOf(one.columns[history.time][0]) ?? to));
      }
    },
    draw: (joined) =>
      sparkline(points.get(joined)?.filter(([time]) => time >= first) ?? [], {
        from: first,
        to,
        step: history.step_ms,
        base: role === "count" ? 0 : undefined,
        width: 120,
        height: 22,
      }),
  };
}
