// Axes: times with the date only where it changes, values with real minus signs, widths that fit the labels.

import { number, short } from "../format.js";
import { token } from "../theme.js";
import { DAY, MINUTE, SECOND, toWall, zone } from "../time.js";

const FONT = () => `11px ${token("font")}`;
const MONTHS = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

export const zonedDate = (ms) => uPlot.tzDate(new Date(ms), zone() === "UTC" ? "Etc/UTC" : zone());

const day = (date) => `${date.getUTCDate()} ${MONTHS[date.getUTCMonth()]}`;

/** Tick labels. A second line shows the date when it changes, and the year on the first tick or when it changes. */
export function timeLabels(splits, increment) {
  let before = null;
  return splits.map((ms) => {
    if (ms === null) return null;
    const date = new Date(toWall(ms));
    const text = date.toISOString();
    const first = before === null;
    const newDay = first || before !== text.slice(0, 10);
    const newYear = first || before.slice(0, 4) !== text.slice(0, 4);
    before = text.slice(0, 10);
    if (increment >= 365 * DAY) return text.slice(0, 4);
    if (increment >= 28 * DAY) return MONTHS[date.getUTCMonth()] + (newYear ? `\n${date.getUTCFullYear()}` : "");
    if (increment >= DAY) return newYear ? `${day(date)}\n${date.getUTCFullYear()}` : day(date);
    const clock = increment >= MINUTE ? text.slice(11, 16) : increment >= SECOND ? text.slice(11, 19) : text.slice(11, 23);
    return newDay ? `${clock}\n${day(date)}${newYear ? ` ${date.getUTCFullYear()}` : ""}` : clock;
  });
}

const lines = () => ({ stroke: token("rule"), width: 1 });

export const timeAxis = (labels) => ({
  stroke: token("muted"),
  font: FONT(),
  grid: lines(),
  ticks: { show: false },
  gap: 6,
  size: labels ? 40 : 8,
  space: 76,
  values: labels ? (u, splits, _axis, _space, increment) => timeLabels(splits, increment) : () => [],
});

// Wide enough for "1,013.25", so that the width rarely changes.
export const NARROWEST = 66;
const widths = new OffscreenCanvas(1, 1).getContext("2d");

/** `fit` maps the width of the labels to the width of the axis, which must be the same for all stacked charts. */
export const valueAxis = (format = number, fit = (width) => width, options = {}) => ({
  stroke: token("muted"),
  font: FONT(),
  grid: lines(),
  ticks: { show: false },
  gap: 8,
  space: 34,
  size: (u, values) => {
    widths.font = FONT();
    return fit(Math.max(NARROWEST, ...(values ?? []).map((v) => Math.ceil(widths.measureText(v).width) + 16)));
  },
  values: (u, splits) => splits.map((value) => format(value)),
  ...options,
});

// Integers only: 1, 2, 5, 10, 20, 25, 50 …
const COUNT_INCREMENTS = Array.from({ length: 12 }, (_, power) => [1, 2, 2.5, 5].map((n) => n * 10 ** power)).flat().filter(Number.isInteger);

export const countAxis = (fit) => valueAxis(short, fit, { space: 24, incrs: COUNT_INCREMENTS });
