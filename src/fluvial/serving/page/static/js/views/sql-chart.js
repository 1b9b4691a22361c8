// A chart that fits the result of a statement: lines over time, or a bar per row.

import { h } from "../dom.js";
import { plural } from "../format.js";
import { joinKey, keyLabel, keyPart } from "../keys.js";
import { timeOf } from "../tables.js";
import { isNumeric, toNumber, valueText } from "../values.js";

const MOST_COLUMNS = 4;
export const [MOST_SERIES, MOST_BARS] = [8, 40];

const positionsOf = (columns, test) => [...columns.keys()].filter((i) => test(columns[i].type));

/**
 * Lines, if the result has a time and numbers. Its text columns are the key of a series, and one of the type "final"
 * is false in early rows. `step` is the distance between its times, if that is known.
 * @returns {{step, labels, series, columns, from, to, omitted: number}} for a ChartStack; null if no series has several rows, or one has a time twice.
 */
export function timeSeriesOf({ columns, rows }, { step, mostColumns = MOST_COLUMNS } = {}) {
  const [time] = positionsOf(columns, (type) => type === "timestamp" || type === "date");
  const numbers = positionsOf(columns, isNumeric).slice(0, mostColumns);
  if (time === undefined || !numbers.length) return null;
  const keys = positionsOf(columns, (type) => type === "text" || type === "boolean");
  const [final] = positionsOf(columns, (type) => type === "final");
  const timed = rows.map((row) => ({ at: timeOf(row[time]), row })).filter(({ at }) => at !== null);
  const groups = [...Map.groupBy(timed, ({ row }) => joinKey(keys.map((i) => keyPart(row[i]))))];
  const hasRepeats = groups.some(([, group]) => new Set(group.map(({ at }) => at)).size < group.length);
  if (hasRepeats || groups.every(([, group]) => group.length < 2)) return null;
  // A result can have a name twice.
  const named = numbers.map((i) => ({
    position: i,
    name: columns.findIndex(({ name }) => name === columns[i].name) === i ? columns[i].name : `${columns[i].name} (${i + 1})`,
  }));
  const series = groups.slice(0, MOST_SERIES).map(([joined, group]) => {
    group.sort((a, b) => a.at - b.at);
    const values = named.map(({ position, name }) => [` ${name}`, group.map(({ row }) => row[position])]);
    return {
      joined,
      key: keys.map((i) => keyPart(group[0].row[i])),
      columns: {
        time: group.map(({ at }) => at),
        final: group.map(({ row }) => row[final] !== false),
        ...Object.fromEntries(values),
      },
    };
  });
  const [from, to] = [
    Math.min(...series.map((one) => one.columns.time[0])),
    Math.max(...series.map((one) => one.columns.time.at(-1))),
  ];
  // The space before each name keeps it apart from "time" and "final".
  const drawn = named.map(({ position, name }) => ({ role: "other", ...columns[position], name: ` ${name}` }));
  return from < to
    ? {
        step,
        hasDates: columns[time].type === "date",
        labels: keys.map((i) => columns[i].name),
        series,
        columns: drawn,
        from,
        to,
        omitted: groups.length - series.length,
      }
    : null;
}

/**
 * Bars of the first number, labelled by the columns before it; null unless there are such columns and several rows.
 * If only the first rows fit, `describePart(count)` says which these are.
 */
export function barsOf({ columns, rows }, describePart = (count) => `the first ${count} of ${plural(rows.length, "row")}`) {
  const value = positionsOf(columns, isNumeric).find((i) => i > 0);
  if (value === undefined || rows.length < 2) return null;
  const shown = rows.slice(0, MOST_BARS);
  const values = shown.map((row) => toNumber(row[value]) ?? 0);
  const [low, high] = [Math.min(0, ...values), Math.max(0, ...values)];
  const share = (length) => `${(100 * length) / (high - low || 1)}%`;
  const bars = shown.map((row, i) => {
    const bar = h("span", { class: "bar" });
    Object.assign(bar.style, { marginLeft: share(Math.min(0, values[i]) - low), width: share(Math.abs(values[i])) });
    const label = keyLabel(columns.slice(0, value).map((column, position) => valueText(row[position], column)));
    return [
      h("span", { class: "name", title: label }, label),
      h("span", { class: "track" }, bar),
      h("span", { class: "n" }, valueText(row[value], columns[value])),
    ];
  });
  const note = rows.length > MOST_BARS ? h("span", { class: "unit" }, describePart(MOST_BARS)) : null;
  return h(
    "figure",
    { class: "panel" },
    h("figcaption", {}, h("span", { class: "title" }, columns[value].name, note)),
    h("div", { class: "bars" }, bars),
  );
}
