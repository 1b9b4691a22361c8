// The chosen rows of a view, as a chart and as a table.

import { columnHead, dataTable } from "../cells.js";
import { ChartStack } from "../chart/stack.js";
import { seriesColours } from "../colours.js";
import { h, refresh } from "../dom.js";
import { integer, plural } from "../format.js";
import { goTo, shifted } from "../range.js";
import { endOfRow, timeOf } from "../tables.js";
import { MINUTE } from "../time.js";
import { resolutionLabel, splitPosition } from "./choices.js";
import { chartOf, columnsOf, isReadByTime, listRows, rowCell } from "./view-rows.js";

const SHOWN_ROWS = 500;
const CHART_HEIGHT = 220;

export const createStack = () => new ChartStack({ sync: "views", maxHeight: CHART_HEIGHT, onZoom: goTo, onShift: shifted });

/** The range on screen: the one that was read, or else that of the rows, including all of the last one. Null without either. */
export function shownRange(table, rows, range) {
  if (range.to !== undefined) return range;
  const times = rows.map((row) => timeOf(row[table.time])).filter((time) => time !== null);
  return times.length
    ? { from: Math.floor(Math.min(...times) / MINUTE) * MINUTE, to: endOfRow(table, Math.max(...times)) }
    : null;
}

export class ViewResult {
  stack = createStack();
  facts = h("p", { class: "facts" });
  rows = dataTable("result", "Rows", [], []);
  bars = h("div");
  chart = h("div", { class: "chart" }, this.stack.element, this.bars);
  /** These must be in the document when rows are shown. */
  elements = [this.facts, h("div", { class: "answer" }, this.chart, this.rows)];

  /** Show a result of `readSelection`. Returns the `lines` of the chart, and the time range that is `shown`; both may be null. */
  show({ source, answers, range, resolutions, columns: drawn, units }, keys, params) {
    const rows = listRows(source, answers);
    const { lines, bars } = chartOf(source, rows, { isOfAllKeys: !keys.length, drawn });
    const shown = shownRange(source, rows, range);
    refresh(this.bars, bars);
    if (!lines && this.stack.element.contains(document.activeElement)) this.rows.focus();
    this.chart.hidden = !lines && !bars;
    this.stack.element.hidden = !lines;
    if (lines) {
      const colours = seriesColours([...new Set([...keys, ...lines.series.map(({ joined }) => joined)])]);
      this.stack.show({ ...lines, ...shown, colours, units: new Map(units), splitBy: splitPosition(lines.labels, params) });
    }
    const columns = columnsOf(source);
    const body = rows.slice(0, SHOWN_ROWS).map((row) =>
      h(
        "tr",
        {},
        columns.map((column) => rowCell(row, column)),
      ),
    );
    refresh(
      this.rows,
      ...dataTable(
        "result",
        "Rows",
        columns.map(({ name, type }) => columnHead(name, type)),
        body,
      ).children,
    );

    const isPartial = answers.some(({ next }) => next);
    const count = [
      isPartial ? `The ${isReadByTime(source) ? "newest" : "first"}` : null,
      plural(rows.length, "row"),
      keys.length ? `of ${plural(keys.length, params.has("key") ? "chosen key" : "key")}` : null,
      resolutions.length > 1 ? `from ${resolutionLabel(source)}` : null,
    ];
    const drawnSeries = lines?.omitted && `${lines.series.length} of ${integer(lines.series.length + lines.omitted)} series`;
    const facts = [
      count.filter(Boolean).join(" "),
      rows.length > SHOWN_ROWS && `${integer(SHOWN_ROWS)} are listed`,
      drawnSeries && `the chart has ${drawnSeries}${keys.length ? "" : ", those with the largest values"}`,
      isPartial && "downloads have all rows",
    ];
    refresh(this.facts, facts.filter(Boolean).join("; "));
    return { lines, shown };
  }

  close() {
    this.stack.close();
  }
}
