// Converts the columns of some series to aligned arrays for a chart. Pure functions.

/** Where a row ends on the time axis. Overlapping windows end where the next one starts, and events take a millisecond. */
export function endOf(table, columns, row) {
  const start = columns[table.time][row];
  return table.window === "overlapping" || !columns.window_end ? start + (table.step_ms ?? 1) : columns.window_end[row];
}

/**
 * A series is {key, joined, columns}, ascending in time; `names` are the columns to draw.
 * @returns {{x: number[], table, series: object[], early: boolean, duplicates: Array}} Each series has `row` (its row at each x, or
 *   −1), and in `values` an array per name.
 */
export function frameOf(list, table, names) {
  const x = union(list.flatMap(({ columns }) => [columns[table.time], table.step_ms ? gapsOf(table, columns) : []]));
  const series = list.map((one) => align(one, x, table, names));
  const duplicates = new Array(x.length).fill(null);
  for (const { row, columns } of series.filter((one) => one.columns.duplicates)) {
    for (let i = 0; i < x.length; i += 1) if (columns.duplicates[row[i]]) duplicates[i] += columns.duplicates[row[i]];
  }
  return { x, table, series, early: series.some((one) => one.firstEarly < x.length), duplicates };
}

/** All times of the lists, ascending and without duplicates. */
function union(lists) {
  const all = new Float64Array(lists.reduce((n, list) => n + list.length, 0));
  let at = 0;
  for (const list of lists) {
    all.set(list, at);
    at += list.length;
  }
  all.sort();
  const times = [];
  for (let i = 0; i < all.length; i += 1) if (i === 0 || all[i] !== all[i - 1]) times.push(all[i]);
  return times;
}

/** The beginning of each gap, so that lines end there. */
function gapsOf(table, columns) {
  const [starts, gaps] = [columns[table.time], []];
  for (let row = 0; row + 1 < starts.length; row += 1) if (endOf(table, columns, row) < starts[row + 1]) gaps.push(endOf(table, columns, row));
  return gaps;
}

function align(series, x, table, names) {
  const { columns } = series;
  const starts = columns[table.time];
  const row = new Int32Array(x.length).fill(-1);
  let firstEarly = x.length;
  for (let i = 0, j = 0; j < starts.length; j += 1) {
    while (x[i] < starts[j]) i += 1;
    row[i] = j;
    if (firstEarly === x.length && columns.final?.[j] === false) firstEarly = i;
  }
  // undefined instead of null: without common windows, the rows of other series do not interrupt a line.
  const nothing = table.step_ms ? null : undefined;
  const values = new Map(names.filter((name) => columns[name]).map((name) => [name, Array.from(row, (j) => (j < 0 ? nothing : columns[name][j]))]));
  return { ...series, row, firstEarly, values };
}

/** Split the values of a column into final and early ones. With `overlap` 1, early lines start at the last final row. */
export function split(array, series, overlap) {
  const { firstEarly, row, columns } = series;
  if (firstEarly >= array.length) return [array, null];
  const [done, early] = [array.slice(), new Array(array.length).fill(null)];
  for (let i = firstEarly; i < array.length; i += 1) {
    if (row[i] < 0 || columns.final[row[i]]) continue;
    early[i] = array[i];
    done[i] = null;
    if (overlap && i > 0 && early[i - 1] === null) early[i - 1] = array[i - 1];
  }
  return [done, early];
}

/** Insert a live row into columns that are sorted by time, or replace the row with the same time. */
export function upsert(columns, time, row) {
  const at = columns[time];
  let i = at.length;
  while (i > 0 && at[i - 1] >= row[time]) i -= 1;
  const same = at[i] === row[time];
  for (const name of Object.keys(columns)) columns[name].splice(i, same ? 1 : 0, row[name] ?? null);
}

/** Remove the rows that end before `from`. */
export function trim(table, columns, from) {
  let n = 0;
  while (n < columns[table.time].length && endOf(table, columns, n) <= from) n += 1;
  if (n > 0) for (const values of Object.values(columns)) values.splice(0, n);
}
