// The controls of a table's view: table, columns, resolution, separate charts. Each choice is stored in the URL.

import { defaultColumns } from "../chart/panels.js";
import { h } from "../dom.js";
import { changed, go, link } from "../router.js";
import { hasHistory } from "../tables.js";

// Imports and gateways put the name of a measure into this field. Its values have different units.
const MEASURE = "metric";

/** A labelled list; `options` are [value, text]. */
export const select = (label, name, value, options, onChoose = (chosen) => go(changed({ [name]: chosen }))) =>
  h("label", { class: "field" }, label, h("select", { name, onchange: (event) => onChoose(event.target.value) }, options.map(([one, text]) => h("option", { value: one, selected: one === value }, text))));

export const tableLink = (table, values = {}) => link(table.isView ? "views" : hasHistory(table) ? "tables" : "fleet", { table: table.name, ...values });

export function tableChoice(known, table) {
  const listed = [...known.values()].filter((one) => one.isDeclared || one === table);
  return select(table?.isView ? "View" : "Pipeline", "table", table?.name ?? "", [...(table ? [] : [["", "–"]]), ...listed.map(({ name }) => [name, name])], (name) => go(tableLink(known.get(name))));
}

export function chosenColumns(table, params) {
  const names = params.get("columns")?.split(",") ?? [];
  const columns = table.columns.filter(({ name }) => names.includes(name));
  return columns.length ? columns : defaultColumns(table);
}

export function columnChoices(table, chosen) {
  if (table.columns.length < 2) return null;
  const toggle = (column) => go(changed({ columns: table.columns.filter((one) => chosen.includes(one) !== (one === column)).map(({ name }) => name).join(",") }));
  const box = (column) => h("input", { type: "checkbox", name: column.name, checked: chosen.includes(column), disabled: chosen.length === 1 && chosen[0] === column, onchange: () => toggle(column) });
  return h("div", { class: "chips", role: "group", "aria-label": "Columns" }, table.columns.map((column) => h("label", { class: "choice" }, box(column), column.name)));
}

/** `source` is the table whose rows are on screen. */
export function resolutionChoice(rollups, resolution, source) {
  if (rollups.length < 2) return null;
  const automatic = !resolution && source ? `Auto: ${source.window_text}` : "Auto";
  return select("Resolution", "resolution", resolution?.name ?? "", [["", automatic], ...rollups.map((one) => [one.name, `${one.window_text} (${one.name})`])]);
}

/** The position of the key field whose values have charts of their own, or −1. */
export const splitPosition = (table, params) => [...table.key, ...table.parts].indexOf(params.get("split") ?? MEASURE);

export function splitChoice(table, params) {
  const fields = [...table.key, ...table.parts];
  return select("Charts", "split", fields[splitPosition(table, params)] ?? "-", [["-", "together"], ...fields.map((name) => [name, `by ${name}`])]);
}
