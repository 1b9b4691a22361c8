// Converts the columns of some series to aligned arrays for a chart. Pure functions.

import { toNumber } from "../values.js";

// A line is interrupted where the distance between two rows is more than so many times the usual one.
const GAP_FACTOR = 2;

/**
 * A series is {key, joined, columns}, ascending in `columns.time`; `names` are the columns to draw. Only with a `step` can it have gaps.
 * @returns {{x: number[], series: object[], early: boolean}} Each series has `row` (its row at each x, or −1), and in `values` an
 *   array per name.
 */
export function frameOf(list, names, step) {
  const gaps = list.map(({ columns }) => (step ? gapsOf(columns.time, step) : []));
  const x = [...new Set([...list.flatMap(({ columns }) => columns.time), ...gaps.flat()])].sort((a, b) => a - b);
  const series = list.map((one, i) => align(one, x, names, new Set(gaps[i])));
  return { x, series, early: series.some((one) => one.firstEarly < x.length) };
}

/** The beginning of each gap, so that lines end there. A device may report less often than once per step. */
function gapsOf(times, step) {
  const distances = times.slice(1).map((time, row) => time - times[row]);
  const usual = distances.toSorted((a, b) => a - b)[Math.floor((distances.length - 1) / 2)];
  return times.filter((_, row) => distances[row] > GAP_FACTOR * Math.max(step, usual)).map((time) => time + step);
}

function align(series, x, names, gaps) {
  const { columns } = series;
  const row = new Int32Array(x.length).fill(-1);
  let firstEarly = x.length;
  for (let i = 0, j = 0; j < columns.time.length; j += 1) {
    while (x[i] < columns.time[j]) i += 1;
    row[i] = j;
    if (firstEarly === x.length && !columns.final[j]) firstEarly = i;
  }
  // Only null interrupts a line. The times of other series are undefined.
  const valuesOf = (name) => Array.from(row, (j, i) => (j >= 0 ? toNumber(columns[name][j]) : gaps.has(x[i]) ? null : undefined));
  return { ...series, row, firstEarly, values: new Map(names.map((name) => [name, valuesOf(name)])) };
}

/** Split the values of a column into final and early ones. Early lines start at the last final row. */
export function split(array, { firstEarly, row, columns }) {
  if (firstEarly >= array.length) return [array, null];
  const [done, early] = [array.slice(), array.map((value) => (value === undefined ? value : null))];
  let previous = -1;
  for (let i = 0; i < array.length; i += 1) {
    if (row[i] < 0) continue;
    if (!columns.final[row[i]]) {
      [early[i], done[i]] = [array[i], null];
      if (previous >= 0) early[previous] = array[previous];
    }
    previous = i;
  }
  return [done, early];
}
