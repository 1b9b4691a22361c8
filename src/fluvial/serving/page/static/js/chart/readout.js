// The table below a chart: the values of each series at the cursor, or of its newest row.

import { cell, cellText, columnHead, stateTag } from "../cells.js";
import { h, refresh, replace } from "../dom.js";
import { integer, plural } from "../format.js";
import { keyLabel } from "../keys.js";
import { instant, period, zone } from "../time.js";
import { endOf } from "./frame.js";

export class Readout {
  constructor() {
    this.caption = h("caption");
    this.head = h("thead");
    this.body = h("tbody");
    this.element = h("div", { class: "scroll" }, h("table", { class: "data readout" }, this.caption, this.head, this.body));
  }

  /** `index` in frame.x, or null for the newest row of each series. `withoutSeries(joined)` returns a URL, if it is given. */
  show(frame, { columns, colours, withoutSeries }, index) {
    const hasWindows = frame.table.window !== "event";
    const rows = frame.series.map((one) => (index === null ? one.columns[frame.table.time].length - 1 : one.row[index]));
    replace(this.caption, index === null ? "Newest row of each series" : `At the cursor: ${timeAt(frame, index)}`);
    const heads = [columnHead("Series"), columns.map(({ name, type }) => columnHead(name, type)), hasWindows ? columnHead("Duplicates", "int") : null, columnHead(hasWindows ? "Row" : "Time")];
    refresh(this.head, h("tr", {}, heads, withoutSeries ? h("th", {}, h("span", { class: "visually-hidden" }, "Remove")) : null));
    refresh(
      this.body,
      frame.series.map((one, i) => {
        const [row, label] = [rows[i], keyLabel(one.key)];
        const swatch = h("span", { class: "swatch", "aria-hidden": "true" });
        swatch.style.backgroundColor = colours.get(one.joined);
        const duplicates = one.columns.duplicates?.[row];
        const state = row < 0 ? h("span", { class: "tag" }, "no row") : hasWindows ? stateTag(one.columns.final?.[row]) : null;
        return h(
          "tr",
          {},
          h("th", { scope: "row" }, swatch, label, h("small", {}, plural(one.columns[frame.table.time].length, "row"))),
          columns.map(({ name, type }) => cell(one.columns[name]?.[row], type)),
          hasWindows ? h("td", { class: duplicates ? "n warned" : "n" }, integer(duplicates)) : null,
          h("td", { class: "time" }, state, row >= 0 && (index === null || !hasWindows) ? h("time", { class: "when" }, instant(one.columns[frame.table.time][row])) : null),
          withoutSeries ? h("td", {}, h("a", { class: "remove", href: withoutSeries(one.joined), "aria-label": `Remove ${label}`, title: "Remove from the chart" }, "×")) : null,
        );
      }),
    );
    const values = (one, row) => columns.map(({ name, type }) => `${name} ${cellText(one.columns[name]?.[row], type)}`).join(", ");
    /** For screen readers. */
    this.text = [this.caption.textContent, ...frame.series.map((one, i) => `${keyLabel(one.key)}: ${values(one, rows[i])}`)].join(". ");
  }
}

function timeAt({ table, series, x }, index) {
  const one = series.find(({ row }) => row[index] >= 0);
  if (!one || table.window === "event") return `${instant(x[index])} ${zone()}`;
  return period(x[index], one.columns.window_end?.[one.row[index]] ?? endOf(table, one.columns, one.row[index]));
}
