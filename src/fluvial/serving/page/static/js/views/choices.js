// The controls of a view's page: view, columns, resolution, separate charts. Each choice is stored in the URL.

import { h } from "../dom.js";
import { changed, go, link } from "../router.js";
import { duration } from "../time.js";

// Imports and gateways put the name of a measure into this field. Its values have different units.
const MEASURE = "metric";

/** A labelled list; `options` are [value, text]. */
export const select = (label, name, value, options, onChoose = (chosen) => go(changed({ [name]: chosen }))) =>
  h(
    "label",
    { class: "field" },
    label,
    h(
      "select",
      { name, onchange: (event) => onChoose(event.target.value) },
      options.map(([one, text]) => h("option", { value: one, selected: one === value }, text)),
    ),
  );

export const tableLink = (table, values = {}) => link("views", { table: table.name, ...values });

export function tableChoice(known, table) {
  const listed = [...known.values()].filter((one) => one.isDeclared || one === table);
  return select(
    "View",
    "table",
    table?.name ?? "",
    [...(table ? [] : [["", "–"]]), ...listed.map(({ name }) => [name, name])],
    (name) => go(link("views", { table: name })),
  );
}

/** `columns` are those that can be drawn. */
export function columnChoices(columns, chosen) {
  if (columns.length < 2) return null;
  const isChosen = (column) => chosen.some(({ name }) => name === column.name);
  const toggle = (column) =>
    go(
      changed({
        columns: columns
          .filter((one) => isChosen(one) !== (one === column))
          .map(({ name }) => name)
          .join(","),
      }),
    );
  const box = (column) =>
    h("input", {
      type: "checkbox",
      name: column.name,
      checked: isChosen(column),
      disabled: chosen.length === 1 && isChosen(column),
      onchange: () => toggle(column),
    });
  return h(
    "div",
    { class: "chips", role: "group", "aria-label": "Columns" },
    columns.map((column) => h("label", { class: "choice" }, box(column), column.name)),
  );
}

export const resolutionLabel = (view) => `${view.name} (${duration(view.step_ms)})`;

/** `source` is the view whose rows are on screen, and `override` the one that the user has chosen. */
export function resolutionChoice({ resolutions, override, source }) {
  if (resolutions.length < 2) return null;
  const automatic = override ? "Auto" : `Auto: ${resolutionLabel(source)}`;
  return select("Resolution", "resolution", override?.name ?? "", [
    ["", automatic],
    ...resolutions.map((view) => [view.name, resolutionLabel(view)]),
  ]);
}

/** The position of the label whose values have charts of their own, or −1. */
export const splitPosition = (labels, params) => labels.indexOf(params.get("split") ?? MEASURE);

export const splitChoice = (labels, params) =>
  select("Charts", "split", labels[splitPosition(labels, params)] ?? "-", [
    ["-", "together"],
    ...labels.map((name) => [name, `by ${name}`]),
  ]);
