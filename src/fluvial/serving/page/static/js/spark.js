// Sparklines as SVG.

import { svg } from "./dom.js";

/**
 * `points` are [time, value] in ascending order, drawn between `from` and `to`. A gap interrupts the line if it is wider than
 * both `step` and the usual gap. The scale includes `base`, if it is given.
 */
export function sparkline(points, { from, to, step, base, width, height }) {
  const known = points.filter(([, value]) => value !== null);
  const values = [...known.map(([, value]) => value), ...(base === undefined ? [] : [base])];
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const x = (time) => (((time - from) / (to - from || 1)) * (width - 2) + 1).toFixed(1);
  const y = (value) => (height - 1 - (high > low ? (value - low) / (high - low) : 0.5) * (height - 2)).toFixed(1);
  const gaps = known.slice(1).map(([time], i) => time - known[i][0]);
  // A device may report less often than once per window.
  const usualGap = gaps.toSorted((a, b) => a - b)[Math.floor((gaps.length - 1) / 2)] ?? 0;
  const continues = (i) => gaps[i - 1] <= 1.5 * Math.max(step, usualGap);
  const path = known.map(([time, value], i) => `${continues(i) ? "L" : "M"}${x(time)} ${y(value)}`);
  const dots = known.filter((_, i) => !continues(i) && !continues(i + 1)).map(([time, value]) => svg("circle", { cx: x(time), cy: y(value), r: 2 }));
  return svg("svg", { class: "spark", viewBox: `0 0 ${width} ${height}`, width, height, "aria-hidden": "true" }, svg("path", { d: path.join("") }), dots);
}
