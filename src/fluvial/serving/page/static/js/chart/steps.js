// Values that belong to whole windows: each step is as wide as its window.

import { short } from "../format.js";
import { valueAxis } from "./axes.js";

// Integers only: 1, 2, 5, 10, 20, 25, 50 …
const INCREMENTS = Array.from({ length: 12 }, (_, power) => [1, 2, 2.5, 5].map((n) => n * 10 ** power)).flat().filter(Number.isInteger);

export const countAxis = (fit) => valueAxis(short, fit, { space: 24, incrs: INCREMENTS });

/** The corners of the steps as [time, value]: one list for each run of adjacent windows. `endAt(i)` is the end of window i. */
export function stepCorners(x, values, endAt, first = 0, last = x.length - 1) {
  const runs = [];
  for (let i = first; i <= last; i += 1) {
    if (values[i] === null || values[i] === undefined) continue;
    if (x[i] !== runs.at(-1)?.at(-1)[0]) runs.push([]);
    runs.at(-1).push([x[i], values[i]], [endAt(i), values[i]]);
  }
  return runs;
}

/** A function for uPlot's `paths`. `outline(run, sameRunOf)` can add corners to each run, so that it encloses an area. */
export const steps = (endAt, outline = (run) => run) => (u, index, first, last) => {
  const path = new Path2D();
  const cornersOf = (values) => stepCorners(u.data[0], values, endAt, Math.max(0, first - 1), last);
  cornersOf(u.data[index]).forEach((run, i) => {
    const corners = outline(run, (values) => cornersOf(values)[i] ?? []);
    corners.forEach(([time, value], corner) => path[corner ? "lineTo" : "moveTo"](Math.round(u.valToPos(time, "x", true)), Math.round(u.valToPos(value, "y", true))));
  });
  return { stroke: path, fill: path, clip: null, band: null, gaps: null, flags: 0 };
};

export const downToZero = (run) => [[run[0][0], 0], ...run, [run.at(-1)[0], 0]];

export const downTo = (lows) => (run, sameRunOf) => [...run, ...sameRunOf(lows).reverse()];
