// Lines, bands and steps of a panel, and their data.

import { token } from "../theme.js";
import { endOf, split } from "./frame.js";
import { hatch } from "./hatch.js";
import { stylesOf } from "./panels.js";
import { downTo, downToZero, steps } from "./steps.js";

// So few windows are drawn in their whole width: a line between their starts would say little.
const FEW_WINDOWS = 12;

/**
 * @returns {{data: Array, series: object[], bands: object[], shape: string}} for uPlot; `shape` only
 *   changes if the lines themselves do.
 */
export function linesOf(frame, panel, colours) {
  const drawing = { data: [frame.x], series: [{}], bands: [] };
  const add = (values, options) => {
    drawing.data.push(values);
    return drawing.series.push({ spanGaps: false, points: { show: false }, ...options }) - 1;
  };
  const { main, band, others } = stylesOf(panel);
  const shown = frame.series.filter(({ joined }) => panel.series.includes(joined));
  const isFlat = panel.isSteps || (Boolean(frame.table.step_ms) && frame.x.length <= FEW_WINDOWS);
  for (const one of shown) {
    const colour = colours.get(one.joined);
    const parts = (column) => split(one.values.get(column.name), one, isFlat ? 0 : 1);
    const endAt = (i) => endOf(frame.table, one.columns, one.row[i]);
    const paths = isFlat ? { paths: steps(endAt, panel.isSteps ? downToZero : undefined) } : {};
    const addBand = (low, high, fill) => {
      const pair = [add(high, isFlat ? { stroke: null, fill, paths: steps(endAt, downTo(low)) } : { stroke: null }), add(low, { stroke: null })];
      if (!isFlat) drawing.bands.push({ series: pair, fill });
    };
    if (band) {
      const [[low, lowEarly], [high, highEarly]] = band.map(parts);
      addBand(low, high, `${colour}38`);
      if (highEarly) addBand(lowEarly, highEarly, (u) => hatch(u.ctx, colour));
    }
    for (const [column, dash] of others) add(one.values.get(column.name), { stroke: colour, width: 1.25, dash, ...paths });
    const [done, early] = parts(main);
    if (panel.isSteps) {
      add(done, { stroke: colour, width: 1.25, fill: `${colour}${shown.length > 2 ? "0c" : "28"}`, ...paths });
      if (early) add(early, { stroke: colour, width: 1.25, dash: [4, 4], fill: (u) => hatch(u.ctx, colour), ...paths });
    } else if (isFlat) {
      add(done, { stroke: colour, width: 1.75, ...paths });
      if (early) add(early, { stroke: colour, width: 1.75, dash: [4, 4], ...paths });
    } else {
      const points = { show: (u, i, from, to) => to - from < 90, size: 4.5, width: 1, fill: colour };
      add(done, { stroke: colour, width: 1.75, points: { ...points, filter: isolated } });
      if (early) add(early, { stroke: colour, width: 1.75, dash: [4, 4], points: { ...points, fill: "transparent", filter: earlyOnly(one) } });
    }
  }
  if (hasDuplicates(frame, panel)) add(frame.duplicates, { stroke: token("warn"), fill: token("warn"), width: 0, paths: uPlot.paths.bars({ size: [0.7, 7, 2], align: 1 }) });
  return { ...drawing, shape: JSON.stringify([shown.map((one) => [one.joined, colours.get(one.joined), one.firstEarly < frame.x.length]), drawing.series.length, isFlat]) };
}

/** Duplicates are drawn in the panel that counts all events. */
export const hasDuplicates = (frame, { isCount, subject, columns: [column] }) => isCount && subject === null && !column.field && !column.is_filtered && frame.duplicates.some(Boolean);

/** Where points are too many for circles, those between two gaps still get one: they have no line. */
function isolated(u, index, showsAll) {
  if (showsAll) return null;
  const [values, points] = [u.data[index], []];
  const isGap = (i) => i < 0 || i >= values.length || values[i] === null;
  for (let i = 0; i < values.length; i += 1) if (!isGap(i) && values[i] !== undefined && isGap(i - 1) && isGap(i + 1)) points.push(i);
  return points.length ? points : null;
}

/** Show circles at early rows only, not at the final row where their line starts. */
const earlyOnly = (one) => (u, seriesIndex, show) => {
  if (!show) return [];
  const points = [];
  for (let i = one.firstEarly; i < one.row.length; i += 1) if (one.row[i] >= 0 && !one.columns.final[one.row[i]]) points.push(i);
  return points;
};
