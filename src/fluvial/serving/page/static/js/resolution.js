// Which of the views of a measure shows a time range, and which ranges suit them. Pure functions.

import { hasDates } from "./tables.js";
import { DAY, parseSpan } from "./time.js";

// Rows per key in a chart. With fewer or more, a view with another step is used if there is one.
export const [FEWEST_ROWS, MOST_ROWS] = [6, 2000];
// With many keys, each gets fewer rows.
const ROWS_PER_CHART = 4000;
export const rowsPerKey = (keyCount) => Math.min(MOST_ROWS, Math.floor(ROWS_PER_CHART / keyCount));
const SPANS = ["15m", "1h", "6h", "24h", "7d", "30d", "1y", "5y"];

/** The column of a view that has the same aggregate as a measure of another view; undefined if it has none. */
export function sameMeasure(view, { id, name }) {
  const equal = view.measures.filter((measure) => measure.id === id && view.types.has(measure.name));
  return equal.find((measure) => measure.name === name) ?? equal[0];
}

/** The resolutions of a view that have all of these measures, finest first. */
export const resolutionsWith = (table, known, measures) =>
  table.resolutions
    .map((name) => known.get(name))
    .filter((view) => view === table || (view && measures.every((measure) => sameMeasure(view, measure))));

/** The view itself if the range has a useful number of its rows; otherwise the finest resolution with not too many. */
export function chooseResolution(table, resolutions, { from, to }, mostRows, now = Date.now()) {
  const rows = (view) => (to - from) / view.step_ms;
  const unexpired = resolutions.filter((view) => !view.retention_ms || from >= now - view.retention_ms);
  const candidates = unexpired.length ? unexpired : resolutions;
  if (candidates.includes(table) && rows(table) <= mostRows && rows(table) >= FEWEST_ROWS) return table;
  return candidates.find((view) => rows(view) <= mostRows) ?? candidates.at(-1) ?? table;
}

/** The spans to offer for the finest resolution of a view. */
export function spansOf(finest) {
  const step = finest.step_ms ?? (hasDates(finest) ? DAY : 0);
  return [...SPANS.filter((text) => parseSpan(text) >= Math.min(FEWEST_ROWS * step, 365 * DAY)), "all"];
}
