// Values of any column as cells of a table. Types are those of CQL, those of /v1/sql, or a DECIMAL of SQL.

import { h } from "./dom.js";
import { fixed, integer, number } from "./format.js";
import { instant, millis } from "./time.js";

const INTEGERS = new Set(["tinyint", "smallint", "int", "bigint", "integer"]);
const FRACTIONS = new Set(["float", "double", "number"]);
// A statement rounds as its author wants. This only hides the errors of adding doubles.
const SQL_DIGITS = 12;

// Money keeps its zeros. With more places than these, a decimal is a measurement.
const MOST_FIXED_PLACES = 4;
const DECIMAL = /^DECIMAL\(\d+,(\d+)\)$/;

export const isNumeric = (type) => INTEGERS.has(type) || FRACTIONS.has(type) || DECIMAL.test(type);

function numberText(value, type) {
  if (INTEGERS.has(type)) return integer(value);
  const places = Number(DECIMAL.exec(type)?.[1]);
  if (places <= MOST_FIXED_PLACES) return fixed(value, places);
  return number(value, type === "number" || places ? SQL_DIGITS : undefined);
}

export function cellText(value, type) {
  if (value === null || value === undefined) return "–";
  if (type === "timestamp") return Number.isNaN(new Date(millis(value)).getTime()) ? String(value) : instant(millis(value));
  if (typeof value === "number") return numberText(value, type);
  if (Array.isArray(value)) return value.map((item) => cellText(item)).join(", ");
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

export const cell = (value, type) => h("td", { class: isNumeric(type) ? "n" : type === "timestamp" ? "time" : "text" }, cellText(value, type));

export const columnHead = (name, type) => h("th", { scope: "col", class: isNumeric(type) ? "n" : null }, name);

/** The head of a column that links to `addressOf("name")`, or to `addressOf("-name")` for the descending order. */
export function sortingHead({ name, type, text = name }, { column, isDescending }, addressOf) {
  const isSorted = name === column;
  const descends = isSorted ? !isDescending : isNumeric(type);
  const direction = isSorted ? (isDescending ? "descending" : "ascending") : null;
  return h("th", { scope: "col", class: isNumeric(type) ? "n" : null, "aria-sort": direction }, h("a", { href: addressOf(descends ? `-${name}` : name) }, text));
}

/** A table that scrolls sideways, also by keyboard. */
export const dataTable = (name, label, heads, rows) =>
  h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": label }, h("table", { class: `data ${name}` }, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, rows)));
