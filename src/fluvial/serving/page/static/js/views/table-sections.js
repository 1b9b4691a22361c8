// What a table's view has besides charts: rankings, sessions by day, the series within a key, and the rows themselves.

import { cell, columnHead, dataTable, stateTag } from "../cells.js";
import { h } from "../dom.js";
import { integer, plural } from "../format.js";
import { keyLabel } from "../keys.js";
import { changed } from "../router.js";
import { rowCount } from "../series-data.js";
import { zone } from "../time.js";
import { dayRows } from "./day-rows.js";
import { ranking } from "./ranking.js";

const MOST_ROWS = 500;

/** `series` are those of `data` that are shown; `known` has all tables. */
export function sectionsOf(data, series, columns, known) {
  const filled = series.filter((one) => one.columns[data.table.time].length);
  const section = (title, one, content) => h("section", {}, h("h2", {}, title, series.length > 1 ? h("small", {}, keyLabel(one.key)) : null), content);
  return [
    columns.filter(({ role }) => role === "ranking").flatMap((column) => filled.map((one) => section(column.name, one, ranking(data, one, column, known.get(column.items_table))))),
    data.table.window === "session" ? filled.map((one) => section("Sessions by day", one, dayRows(one.columns))) : null,
  ];
}

/** The newest row of each series within the keys, with links that add it to the chart or remove it. */
export function partsSection({ table, series }, shown, columns, most) {
  const chosen = shown.map(({ joined }) => joined);
  const rows = series.slice(0, MOST_ROWS).map(({ joined, key, columns: values }) => {
    const isChosen = chosen.includes(joined);
    const others = isChosen ? chosen.filter((one) => one !== joined) : [...chosen, joined];
    const toggle = others.length && others.length <= most ? h("a", { href: changed({ part: others }), "aria-label": `${isChosen ? "Remove" : "Add"} ${keyLabel(key)}` }, isChosen ? "remove" : "add") : null;
    const name = h("th", { scope: "row", class: isChosen ? "main" : null }, h("a", { href: changed({ part: joined }) }, keyLabel(key)));
    return h("tr", {}, name, cell(values[table.time].at(-1), "timestamp"), columns.map((column) => cell(values[column.name]?.at(-1), column.type)), h("td", {}, toggle));
  });
  const heads = [columnHead(keyLabel([...table.key, ...table.parts])), columnHead("Newest row"), columns.map(({ name, type }) => columnHead(name, type)), columnHead("Chart")];
  const omitted = series.length > MOST_ROWS ? h("p", { class: "facts" }, `The first ${MOST_ROWS}; downloads have all`) : null;
  return h("section", {}, h("h2", {}, plural(series.length, "series", "series")), dataTable("parts", "Series within the key", heads, rows), omitted);
}

/** The newest rows of some series. */
export function rowsTable(table, series, columns) {
  const newest = series.flatMap((one) => one.columns[table.time].slice(-MOST_ROWS).map((start, i, { length }) => ({ one, start, row: one.columns[table.time].length - length + i })));
  const shown = newest.sort((a, b) => b.start - a.start).slice(0, MOST_ROWS);
  const hasWindows = table.types.has("window_end");
  const times = [table.time, ...(hasWindows ? ["window_end"] : [])];
  const heads = [series.length > 1 ? columnHead("Series") : null, times.map((name) => columnHead(`${name} (${zone()})`)), columns.map(({ name, type }) => columnHead(name, type)), hasWindows ? columnHead("Row") : null];
  const rows = shown.map(({ one, row }) =>
    h("tr", {}, series.length > 1 ? cell(keyLabel(one.key)) : null, times.map((name) => cell(one.columns[name][row], "timestamp")), columns.map(({ name, type }) => cell(one.columns[name]?.[row], type)), hasWindows ? h("td", {}, stateTag(one.columns.final?.[row])) : null),
  );
  const total = rowCount(table, series);
  return [dataTable("rowlist", "Rows", heads, rows), total > MOST_ROWS ? h("p", { class: "facts" }, `The newest ${MOST_ROWS} of ${integer(total)} rows; downloads have all`) : null];
}
