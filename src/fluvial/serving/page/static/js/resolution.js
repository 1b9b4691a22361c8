// Which of a table's rollups shows a time range, and which ranges suit a table. Pure functions.

import { DAY, HOUR, parseSpan } from "./time.js";

// Windows per series in a chart. With fewer or more, another rollup is used if there is one.
const [FEWEST, MOST] = [6, 3000];
const SPANS = ["15m", "1h", "6h", "24h", "7d", "30d", "1y", "5y"];

/** The rollups that have all of these columns, finest first. */
export const rollupsWith = (table, known, columns) =>
  table.rollups.map((name) => known.get(name)).filter((rollup) => rollup && columns.every((name) => rollup.types.has(name)));

/** The table itself if the range has a useful number of its windows; otherwise the finest rollup with not too many. */
export function chooseRollup(table, rollups, { from, to, isWhole }, now = Date.now()) {
  const windows = (rollup) => (to - from) / rollup.step_ms;
  const unexpired = rollups.filter((rollup) => !rollup.retention_ms || from >= now - rollup.retention_ms);
  const candidates = unexpired.length ? unexpired : rollups;
  if (candidates.includes(table) && windows(table) <= MOST && (isWhole || windows(table) >= FEWEST)) return table;
  return candidates.find((rollup) => windows(rollup) <= MOST) ?? candidates.at(-1) ?? table;
}

/** The spans to offer for a table and its rollups. */
export function spansOf(table, known) {
  if (table.window === "event") return SPANS.slice(0, 4);
  const finest = known.get(table.rollups[0])?.step_ms ?? table.step_ms ?? HOUR;
  return [...SPANS.filter((text) => parseSpan(text) >= Math.min(FEWEST * finest, 365 * DAY)), "all"];
}

/** Some hundred windows; but few if each has many series. */
export function defaultSpan(table) {
  if (!table.step_ms) return table.window === "event" ? "1h" : "7d";
  return SPANS.find((text) => parseSpan(text) >= (table.parts.length ? Math.max(HOUR, FEWEST * table.step_ms) : 120 * table.step_ms)) ?? SPANS.at(-1);
}
