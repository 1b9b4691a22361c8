// The time range that the overview of a view covers.

import { rangeOf } from "../range.js";
import { endOfRow, hasLocalTimes } from "../tables.js";
import { HOUR, fromWall, millis } from "../time.js";

const SPANS = ["24h", "7d", "30d", "all"];
// A view by time grows, so reading all of its history would take longer each day.
const DEFAULT_SPAN = "7d";

/**
 * `series` are some keys of the view, with the hours of their first and last rows if its time is in its primary key.
 * @returns {{range: {from?, to?}, controls}} `controls` are for `rangeBar`. A span has no end, as other keys may have newer rows.
 */
export function overviewRange(table, params, series) {
  const asked = table.time ? rangeOf(params, DEFAULT_SPAN) : {};
  // The catalogue has local times as if they were UTC.
  const locate = (ms) => (hasLocalTimes(table) ? fromWall(ms) : ms);
  const hoursOf = (name) =>
    series
      .map((one) => millis(one[name]))
      .filter((ms) => !Number.isNaN(ms))
      .map(locate);
  const [first, last] = [Math.min(...hoursOf("first_seen")), Math.max(...hoursOf("last_seen"))];
  const end = first <= last ? Math.max(last + HOUR, endOfRow(table, last)) : -Infinity;
  const presets = first < end ? SPANS : ["all"];
  if (asked.from !== undefined) return { range: asked, controls: { range: asked, shown: asked, presets } };
  // One clock that is far ahead must not hide the rows of all other keys.
  const to = Math.min(end, Math.ceil(Date.now() / HOUR) * HOUR);
  const from = to - asked.span;
  const isWhole = !(first < end) || asked.span === Infinity || (asked.isDefault && from <= first);
  if (isWhole)
    return { range: {}, controls: { range: { text: "all" }, shown: first < end ? { from: first, to: end } : null, presets } };
  return { range: { from }, controls: { range: asked, shown: { from, to }, presets } };
}
