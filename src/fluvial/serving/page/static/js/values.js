// The text of any value, by the type of its column. The page asks for numbers as texts, so no digit is lost on the way.
// A column is {type, item}, with the types of /v1/sql. Numbers are written as SQL reads them, without separators.

import { instant } from "./time.js";

export const NULL = "(null)";
const NOT_FINITE = { nan: "NaN", "-nan": "NaN", inf: "Infinity", "-inf": "-Infinity" };
const TIME = /^(\d{4}-\d\d-\d\d)T(\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-]\d\d:\d\d)?$/;
// The last digits of a double are the errors of its sums. If few others remain, they were measured or rounded on purpose.
const [RELIABLE_DIGITS, FEW_DIGITS] = [14, 10];
const ROUNDED = new Intl.NumberFormat("en-GB", {
  maximumSignificantDigits: 6,
  maximumFractionDigits: 2,
  roundingPriority: "morePrecision",
  useGrouping: false,
});

export const isNumeric = (type) => type === "integer" || type === "decimal" || type === "number";

/** A value as a number for a chart; null unless it is finite. */
export const toNumber = (value) => (value !== null && Number.isFinite(Number(value)) ? Number(value) : null);

export function valueText(value, { type, item } = {}) {
  if (value === null || value === undefined) return NULL;
  if (Array.isArray(value)) return `[${value.map((one) => valueText(one, { type: item })).join(", ")}]`;
  if (value === "") return "(empty)";
  if (type === "number") return doubleText(value);
  return type === "timestamp" ? timeText(value) : String(value);
}

/** All digits of a value whose text is rounded; otherwise null. */
export function exactText(value, { type, item } = {}) {
  if (Array.isArray(value))
    return value.some((one) => exactText(one, { type: item })) ? `[${value.map((one) => one ?? NULL).join(", ")}]` : null;
  return type === "number" && toNumber(value) !== null && Number(doubleText(value)) !== Number(value) ? String(value) : null;
}

function doubleText(value) {
  const number = Number(value);
  if (!Number.isFinite(number)) return NOT_FINITE[value] ?? String(value);
  if (Number.isSafeInteger(number)) return String(number);
  const reliable = Number(number.toPrecision(RELIABLE_DIGITS));
  if (reliable === Number(number.toPrecision(FEW_DIGITS))) return String(reliable);
  const size = Math.abs(number);
  return size >= 1e15 || size < 1e-4 ? number.toExponential(5) : ROUNDED.format(number);
}

/** An instant is shown in the page's zone, and a time without a zone as it is. Both keep their microseconds. */
function timeText(value) {
  const [, date, clock, fraction = "", offset] = TIME.exec(value) ?? [];
  if (!date) return String(value);
  const minutes = offset ? instant(Date.parse(`${date}T${clock}${offset}`)) : `${date} ${clock.replace(/:00$/, "")}`;
  const digits = fraction.replace(/\.?0*$/, "");
  return digits ? `${minutes.padEnd(19, ":00")}${digits}` : minutes;
}

const TEXTS = new Intl.Collator("en", { numeric: true });

/** The order of two values of a type that are not null. Like SQL, it has NaN above all numbers. */
export function compareValues(a, b, type) {
  const rank = (value) => toNumber(value) ?? (value === "-inf" ? -Infinity : Infinity);
  // As doubles, long integers can be equal.
  const sign = isNumeric(type) && rank(a) < 0 ? -1 : 1;
  return (isNumeric(type) && rank(a) - rank(b)) || sign * TEXTS.compare(String(a), String(b));
}
