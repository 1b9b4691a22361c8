// Tables of values.

import { h } from "./dom.js";
import { exactText, isNumeric, valueText } from "./values.js";

// Shorter texts are names, which are harder to read if they break at a hyphen.
const WRAPPED_LENGTH = 32;

export function cell(value, column = {}) {
  const text = valueText(value, column);
  const classes = [
    isNumeric(column.type) ? "n" : ["timestamp", "date"].includes(column.type) ? "time" : "text",
    text.length > WRAPPED_LENGTH && "long",
    Array.isArray(value) && "list",
    (value ?? "") === "" && "absent",
  ];
  return h("td", { class: classes.filter(Boolean).join(" "), title: exactText(value, column) }, text);
}

export const columnHead = (name, type) => h("th", { scope: "col", class: isNumeric(type) ? "n" : null }, name);

/** The head of a column that links to `addressOf("name")`, or to `addressOf("-name")` for the descending order. */
export function sortingHead({ name, type, text = name }, { column, isDescending }, addressOf) {
  const isSorted = name === column;
  const descends = isSorted ? !isDescending : isNumeric(type);
  const direction = isSorted ? (isDescending ? "descending" : "ascending") : null;
  return h(
    "th",
    { scope: "col", class: isNumeric(type) ? "n" : null, "aria-sort": direction },
    h("a", { href: addressOf(descends ? `-${name}` : name) }, text),
  );
}

/** A table that scrolls sideways, also by keyboard. */
export const dataTable = (name, label, heads, rows) =>
  h(
    "div",
    { class: "scroll", tabindex: "0", role: "group", "aria-label": label },
    h("table", { class: `data ${name}` }, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, rows)),
  );
