// Sparklines as SVG.

import { svg } from "./dom.js";

/**
 * `points` are [time, value] in ascending order, drawn between `from` and `to`. Null values, and gaps that are wider than `step`,
 * interrupt the line. The scale includes `base`, if it is given.
 */
export function sparkline(points, { from, to, step, base, width, height }) {
  const known = points.filter(([, value]) => value !== null);
  const values = [...known.map(([, value]) => value), ...(base === undefined ? [] : [base])];
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const x = (time) => (((time - from) / (to - from || 1)) * (width - 2) + 1).toFixed(1);
  const y = (value) => (height - 1 - (high > low ? (value - low) / (high - low) : 0.5) * (height - 2)).toFixed(1);
  const path = known.map(([time, value], i) => (i > 0 && time - known[i - 1][0] <= 1.5 * step ? `L${x(time)} ${y(value)}` : `M${x(time)} ${y(value)}h0.1`));
  return svg("svg", { class: "spark", viewBox: `0 0 ${width} ${height}`, width, height, "aria-hidden": "true" }, svg("path", { d: path.join("") }));
}
