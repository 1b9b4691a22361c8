// The table below a chart: the values of each series at the cursor, or of its newest row.

import { cell, columnHead } from "../cells.js";
import { h, refresh, replace } from "../dom.js";
import { plural } from "../format.js";
import { keyLabel } from "../keys.js";
import { instant, zone } from "../time.js";
import { valueText } from "../values.js";

export class Readout {
  constructor() {
    this.caption = h("caption");
    this.head = h("thead");
    this.body = h("tbody");
    this.element = h("div", { class: "scroll" }, h("table", { class: "data readout" }, this.caption, this.head, this.body));
  }

  /** `index` in frame.x, or null for the newest row of each series. */
  show(frame, { columns, colours, hasDates }, index) {
    const timeText = (ms) => (hasDates ? instant(ms).split(" ")[0] : instant(ms));
    const rows = frame.series.map((one) => (index === null ? one.columns.time.length - 1 : one.row[index]));
    replace(this.caption, index === null ? "Newest row of each series" : `At the cursor: ${timeText(frame.x[index])} ${zone()}`);
    const heads = [columnHead("Series"), columns.map(({ name, type }) => columnHead(name, type)), columnHead("Time")];
    refresh(this.head, h("tr", {}, heads));
    refresh(
      this.body,
      frame.series.map((one, i) => {
        const [row, label] = [rows[i], keyLabel(one.key)];
        const swatch = h("span", { class: "swatch", "aria-hidden": "true" });
        swatch.style.backgroundColor = colours.get(one.joined);
        const state =
          row < 0
            ? h("span", { class: "tag" }, "no row")
            : one.columns.final[row]
              ? null
              : h("span", { class: "tag early" }, "early");
        return h(
          "tr",
          {},
          h("th", { scope: "row" }, swatch, label, h("small", {}, plural(one.columns.time.length, "row"))),
          columns.map((column) => (row < 0 ? h("td") : cell(one.columns[column.name][row], column))),
          h("td", { class: "time" }, state, row >= 0 ? h("time", { class: "when" }, timeText(one.columns.time[row])) : null),
        );
      }),
    );
    const values = (one, row) =>
      row < 0
        ? "no row"
        : columns.map((column) => `${column.name} ${valueText(one.columns[column.name][row], column)}`).join(", ");
    /** For screen readers. */
    this.text = [this.caption.textContent, ...frame.series.map((one, i) => `${keyLabel(one.key)}: ${values(one, rows[i])}`)].join(
      ". ",
    );
  }
}
