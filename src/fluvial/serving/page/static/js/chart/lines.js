// Lines and bands of a panel, and their data.

import { split } from "./frame.js";
import { hatch } from "./hatch.js";
import { stylesOf } from "./panels.js";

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
  for (const one of shown) {
    const colour = colours.get(one.joined);
    const parts = (column) => split(one.values.get(column.name), one);
    const addBand = (low, high, fill) => drawing.bands.push({ series: [add(high, { stroke: null }), add(low, { stroke: null })], fill });
    if (band) {
      const [[low, lowEarly], [high, highEarly]] = band.map(parts);
      addBand(low, high, `${colour}38`);
      if (highEarly) addBand(lowEarly, highEarly, (u) => hatch(u.ctx, colour));
    }
    for (const [column, dash] of others) add(one.values.get(column.name), { stroke: colour, width: 1.25, dash });
    const [done, early] = parts(main);
    const points = { show: (u, i, from, to) => to - from < 90, size: 4.5, width: 1, fill: colour };
    add(done, { stroke: colour, width: 1.75, points: { ...points, filter: isolated } });
    if (early) add(early, { stroke: colour, width: 1.75, dash: [4, 4], points: { ...points, fill: "transparent", filter: earlyOnly(one) } });
  }
  return { ...drawing, shape: JSON.stringify([shown.map((one) => [one.joined, colours.get(one.joined), one.firstEarly < frame.x.length]), drawing.series.length]) };
}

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
