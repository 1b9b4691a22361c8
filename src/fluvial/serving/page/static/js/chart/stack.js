// Stacked charts with a common time axis, and the table of their values.

import { h, refresh, replace, say } from "../dom.js";
import { onTheme } from "../theme.js";
import { NARROWEST, countAxis, valueAxis } from "./axes.js";
import { frameOf } from "./frame.js";
import { caption } from "./legend.js";
import { linesOf } from "./lines.js";
import { panelsOf } from "./panels.js";
import { Plot, withZero } from "./plot.js";
import { Readout } from "./readout.js";

// By the number of panels. Counts below other panels are lower.
const HEIGHTS = [330, 220, 160];
const COUNT_HEIGHT = 84;
const TIME_LABELS = 32;

export class ChartStack {
  /** `onZoom(from, to)` and `onShift(range, {move, zoom})` ask for another range. No chart is higher than `maxHeight`. */
  constructor({ sync, onZoom, onShift, maxHeight = Infinity }) {
    Object.assign(this, { sync, onZoom, onShift, maxHeight, charts: [], widest: NARROWEST });
    this.panelsElement = h("div", { class: "panels" });
    this.readout = new Readout();
    this.element = h("div", { class: "stack" }, this.panelsElement, this.readout.element);
    this.offTheme = onTheme(() => this.content && this.point(this.pointed));
  }

  /** Draw {step, series, columns, from, to, colours, splitBy, units}. The element must be in the document. */
  show(content) {
    this.content = content;
    const { step, series, columns, colours, from, to } = content;
    this.frame = frameOf(
      series,
      columns.map(({ name }) => name),
      step,
    );
    const panels = panelsOf(columns, series, content.splitBy ?? -1).map((panel, i) => ({ ...panel, isFirst: i === 0 }));
    const layout = JSON.stringify(panels.map(({ id, isCount }) => [id, isCount]));
    if (layout !== this.layout) this.createCharts(panels);
    this.layout = layout;
    panels.forEach((panel, i) => {
      const units = new Set(
        panel.columns[0].field === "value" && !panel.isCount ? panel.series.map((joined) => content.units?.get(joined)) : [],
      );
      refresh(this.charts[i].caption, caption(this.frame, panel, [...units].filter(Boolean).join(", ")));
      this.charts[i].plot.show(() => linesOf(this.frame, panel, colours), { from, to });
    });
    this.point(this.pointed);
  }

  createCharts(panels) {
    this.charts.forEach(({ plot }) => plot.close());
    this.widest = NARROWEST;
    const fit = (width) => this.align(width);
    const measures = panels.filter(({ isCount }) => !isCount).length;
    this.charts = panels.map((panel, i) => {
      // The last of many charts is below the screen.
      const timeLabels = i === panels.length - 1 || (i === 0 && panels.length > 3);
      const height = panel.isCount && measures ? COUNT_HEIGHT : HEIGHTS[Math.min(measures || panels.length, HEIGHTS.length) - 1];
      const plot = new Plot({
        label: `Chart of ${[panel.subject, ...panel.columns.map(({ name }) => name)].filter(Boolean).join(", ")}. Arrow keys move the cursor, shift and arrows the range, plus and minus zoom.`,
        height: Math.min(height, this.maxHeight) + (timeLabels ? TIME_LABELS : 0),
        timeLabels,
        yAxis: () => (panel.isCount ? countAxis(fit) : valueAxis(undefined, fit)),
        yRange: panel.isCount ? withZero : undefined,
        sync: this.sync,
        onZoom: this.onZoom,
        onShift: (change) => this.onShift(this.content, change),
        onCursor: (index) => this.point(index),
      });
      return { plot, caption: h("figcaption") };
    });
    replace(
      this.panelsElement,
      this.charts.map((chart) => h("figure", { class: "panel" }, chart.caption, chart.plot.element)),
    );
  }

  /** All value axes are as wide as the widest one, so that the charts are aligned. */
  align(width) {
    if (width > this.widest) {
      this.widest = width;
      queueMicrotask(() => this.charts.forEach(({ plot }) => plot.u?.redraw(false, true)));
    }
    return this.widest;
  }

  point(index = null) {
    this.pointed = index;
    this.reading ??= requestAnimationFrame(() => {
      this.reading = null;
      const at = this.pointed !== null && this.pointed < this.frame.x.length ? this.pointed : null;
      this.readout.show(this.frame, this.content, at);
      // Users who move the cursor by keys may use a screen reader.
      if (at !== null && document.activeElement?.classList.contains("plot")) say(this.readout.text);
    });
  }

  close() {
    this.charts.forEach(({ plot }) => plot.close());
    this.offTheme();
  }
}
