// A ranking of some windows side by side: a column per window, a row per rank.

import { stateTag } from "../cells.js";
import { h } from "../dom.js";
import { short } from "../format.js";
import { joinKey } from "../keys.js";
import { link } from "../router.js";
import { instant, rfc3339 } from "../time.js";

const RANKS = 20;
const WINDOWS = 48;

/** The newest windows of one series. Items link to their own series in `itemsTable`, if there is such a table. */
export function ranking({ table, from, to }, { key, columns }, column, itemsTable) {
  const filled = [...columns[table.time].keys()].filter((row) => columns[column.name][row]?.length);
  const rows = filled.slice(-WINDOWS).reverse();
  const [items, values] = [column.name, column.values].map((name) => rows.map((row) => columns[name]?.[row] ?? []));
  const ranks = Math.min(RANKS, Math.max(0, ...items.map((list) => list.length)));
  if (!ranks) return h("p", { class: "facts" }, "No window in this range has any item.");
  const most = values.flat().reduce((greatest, value) => Math.max(greatest, value), 0);
  const fields = [...table.key, ...table.parts];
  const addressOf = (item) => link("tables", { table: itemsTable.name, key: joinKey(itemsTable.key.map((name) => (name === column.field ? item : key[fields.indexOf(name)]))), from: rfc3339(from), to: rfc3339(to) });
  const cell = (item, value) => {
    if (item === undefined) return h("td");
    const bar = h("span", { class: "bar", "aria-hidden": "true" });
    bar.style.width = `${most ? Math.max(0, (100 * value) / most) : 0}%`;
    return h("td", {}, h(itemsTable ? "a" : "span", { class: "item", "data-item": item, href: itemsTable && addressOf(item), title: item }, h("span", { class: "name" }, item), h("span", { class: "n" }, short(value)), bar));
  };
  const heads = rows.map((row) => h("th", { scope: "col" }, instant(columns[table.time][row]), columns.final?.[row] === false ? stateTag(false) : null));
  const grid = h(
    "table",
    { class: "ranking" },
    h("thead", {}, h("tr", {}, h("th", { scope: "col", class: "n" }, "Rank"), heads)),
    h("tbody", {}, Array.from({ length: ranks }, (_, rank) => h("tr", {}, h("th", { scope: "row", class: "n unit" }, rank + 1), rows.map((_row, i) => cell(items[i][rank], values[i][rank]))))),
  );
  const notes = [filled.length > WINDOWS ? `The newest ${WINDOWS} windows of the range` : null, filled.length < columns[table.time].length ? "Windows without items are left out" : null].filter(Boolean);
  const omitted = notes.length ? h("p", { class: "facts" }, notes.join(". ")) : null;
  return [h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": `Ranking ${column.name}` }, grid), omitted];
}

/** A listener that highlights an item in all windows while it is pointed at. */
export function highlightItem(event) {
  const item = event.type === "pointerleave" ? undefined : event.target.closest?.("[data-item]")?.dataset.item;
  for (const element of event.currentTarget.querySelectorAll("[data-item]")) element.classList.toggle("same", element.dataset.item === item);
}
