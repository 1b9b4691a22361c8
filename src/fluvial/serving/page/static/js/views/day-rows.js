// One row per day from midnight to midnight, with sessions as bars, which shows daily patterns.

import { h, svg } from "../dom.js";
import { plural } from "../format.js";
import { DAY, HOUR, period, rfc3339, toWall } from "../time.js";

const W = 960;
const ROW = 18;
const LEFT = 84;
const MOST_DAYS = 31;

/** The sessions of one series, which has at least one. */
export function dayRows({ window_start: starts, window_end: ends, final }) {
  const sessions = [];
  for (let row = starts.length - 1; row >= 0 && ends[row] > ends.at(-1) - (MOST_DAYS + 1) * DAY; row -= 1) {
    sessions.push({ start: toWall(starts[row]), end: toWall(ends[row]), final: final?.[row], title: period(starts[row], ends[row]) });
  }
  const last = Math.floor((sessions[0].end - 1) / DAY);
  const oldest = Math.floor(toWall(starts[0]) / DAY);
  const first = Math.max(last - MOST_DAYS + 1, oldest);
  const days = Array.from({ length: last - first + 1 }, (_, i) => last - i);
  const x = (ms) => LEFT + (ms / DAY) * (W - LEFT - 8);
  const height = days.length * ROW + 22;
  const grid = [0, 3, 6, 9, 12, 15, 18, 21, 24].map((hour) => [svg("path", { class: "grid", d: `M${x(hour * HOUR)} 18V${height}` }), svg("text", { x: x(hour * HOUR), y: 12, "text-anchor": hour === 24 ? "end" : hour === 0 ? "start" : "middle" }, `${String(hour).padStart(2, "0")}:00`)]);
  const rows = days.map((day, i) => {
    const y = 20 + i * ROW;
    const bars = sessions.flatMap((session) => {
      const [from, to] = [Math.max(session.start - day * DAY, 0), Math.min(session.end - day * DAY, DAY)];
      if (from >= to) return [];
      return [svg("rect", { class: session.final ? "bar" : "bar early", x: x(from), y: y + 3, width: Math.max(2, x(to) - x(from)), height: ROW - 6, rx: 2 }, svg("title", {}, session.title))];
    });
    return [svg("text", { x: 0, y: y + 13 }, rfc3339(day * DAY).slice(0, 10)), bars];
  });
  const drawing = svg("svg", { viewBox: `0 0 ${W} ${height}`, role: "img", "aria-label": `${plural(sessions.length, "session")} on ${plural(days.length, "day")}` }, grid, rows);
  return [h("div", { class: "dayrows scroll" }, drawing), first > oldest ? h("p", { class: "facts" }, `The newest ${MOST_DAYS} days of the range`) : null];
}
