// Values of any column as cells of a table. Types are those of CQL, or those of /v1/sql.

import { h } from "./dom.js";
import { integer, number } from "./format.js";
import { instant, millis } from "./time.js";

const INTEGERS = new Set(["tinyint", "smallint", "int", "bigint", "integer"]);
const FRACTIONS = new Set(["float", "double", "number"]);
// A statement rounds as its author wants. This only hides the errors of adding doubles.
const SQL_DIGITS = 12;

export const isNumeric = (type) => INTEGERS.has(type) || FRACTIONS.has(type);

export function cellText(value, type) {
  if (value === null || value === undefined) return "–";
  if (type === "timestamp") return Number.isNaN(new Date(millis(value)).getTime()) ? String(value) : instant(millis(value));
  if (typeof value === "number") return INTEGERS.has(type) ? integer(value) : number(value, type === "number" ? SQL_DIGITS : undefined);
  if (Array.isArray(value)) return value.map((item) => cellText(item)).join(", ");
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

export const cell = (value, type) => h("td", { class: isNumeric(type) ? "n" : type === "timestamp" ? "time" : "text" }, cellText(value, type));

export const columnHead = (name, type) => h("th", { scope: "col", class: isNumeric(type) ? "n" : null }, name);

export const stateTag = (isFinal) => h("span", { class: `tag ${isFinal ? "final" : "early"}` }, isFinal ? "final" : "early");

/** A table that scrolls sideways, also by keyboard. */
export const dataTable = (name, label, heads, rows) =>
  h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": label }, h("table", { class: `data ${name}` }, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, rows)));
