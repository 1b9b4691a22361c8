// A uPlot chart that adapts to its width and the theme, with zoom by dragging and a cursor that keys can move.

import { h } from "../dom.js";
import { onTheme, token } from "../theme.js";
import { timeAxis, zonedDate } from "./axes.js";

/**
 * `draw()` returns {data, series, bands, shape}; `options`: height, label, timeLabels, yAxis(), yRange, sync, onZoom(from, to),
 * onCursor(index | null), onShift({move, zoom}).
 */
export class Plot {
  constructor(options) {
    this.options = options;
    this.element = h("div", { class: "plot", tabindex: "0", role: "group", "aria-label": options.label, "aria-keyshortcuts": "ArrowLeft ArrowRight + -", onkeydown: (event) => this.key(event) });
    this.resized = new ResizeObserver(() => this.fit());
    this.resized.observe(this.element);
    this.offTheme = onTheme(() => this.show(this.draw, this.range, true));
  }

  /** Draw the data of `draw()` from `range.from` to `range.to`. The chart is only rebuilt if its lines have changed. */
  show(draw, range, rebuild = false) {
    Object.assign(this, { draw, range });
    if (!draw || !this.element.clientWidth) return;
    const drawn = draw();
    this.data = drawn.data;
    if (this.u && !rebuild && drawn.shape === this.shape) {
      // These functions refer to the data.
      this.u.series.forEach((series, i) => {
        if (drawn.series[i].points?.filter) series.points.filter = drawn.series[i].points.filter;
      });
      this.u.setData(drawn.data, false);
      this.u.setScale("x", { min: range.from, max: range.to });
      return;
    }
    this.u?.destroy();
    this.shape = drawn.shape;
    this.u = new uPlot(this.settings(drawn), drawn.data, this.element);
  }

  settings({ series, bands }) {
    const { height, timeLabels = true, yAxis, yRange, sync, onZoom, onCursor } = this.options;
    return {
      width: this.element.clientWidth,
      height,
      ms: 1,
      tzDate: zonedDate,
      padding: [8, 22, 0, 0],
      legend: { show: false },
      cursor: {
        sync: sync ? { key: sync, setSeries: false } : undefined,
        drag: { x: true, y: false, setScale: false },
        points: { size: 7, width: 2, fill: () => token("paper") },
        bind: { dblclick: () => () => this.options.onShift?.({ zoom: 2 }) },
      },
      select: { show: true },
      scales: {
        // A function, because uPlot otherwise adapts the scale to the data.
        x: { time: true, range: () => [this.range.from, this.range.to] },
        y: { range: yRange ?? ((u, low, high) => padded(low, high)) },
      },
      axes: [timeAxis(timeLabels), yAxis()],
      series,
      bands,
      hooks: {
        setSelect: [
          (u) => {
            if (u.select.width < 4) return;
            const [from, to] = [u.posToVal(u.select.left, "x"), u.posToVal(u.select.left + u.select.width, "x")];
            u.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
            onZoom?.(from, to);
          },
        ],
        setCursor: [(u) => onCursor?.(u.cursor.left >= 0 ? u.cursor.idx : null)],
        draw: [
          () => {
            this.drawn = (this.drawn ?? 0) + 1;
          },
        ],
      },
    };
  }

  fit() {
    const width = this.element.clientWidth;
    if (!width) return;
    if (!this.u) this.show(this.draw, this.range);
    else if (this.u.width !== width) this.u.setSize({ width, height: this.options.height });
  }

  key(event) {
    const { onShift } = this.options;
    const steps = { ArrowLeft: -1, ArrowRight: 1, PageUp: -20, PageDown: 20, Home: -Infinity, End: Infinity };
    if (event.key in steps && !event.altKey && !event.metaKey && !event.ctrlKey) {
      event.preventDefault();
      if (event.shiftKey) onShift?.({ move: Math.sign(steps[event.key]) * 0.25 });
      else this.moveCursor(steps[event.key]);
    } else if (event.key === "+" || event.key === "=") onShift?.({ zoom: 0.5 });
    else if (event.key === "-") onShift?.({ zoom: 2 });
    else if (event.key === "Escape") this.u?.setCursor({ left: -10, top: -10 });
  }

  moveCursor(step) {
    const { u } = this;
    if (!u || !this.data[0].length) return;
    const last = this.data[0].length - 1;
    const at = u.cursor.left >= 0 && u.cursor.idx !== null ? u.cursor.idx + step : step > 0 && step < Infinity ? 0 : last;
    const index = Math.max(0, Math.min(last, step === -Infinity ? 0 : step === Infinity ? last : at));
    u.setCursor({ left: u.valToPos(this.data[0][index], "x"), top: u.over.clientHeight / 2 });
  }

  close() {
    this.resized.disconnect();
    this.offTheme();
    this.u?.destroy();
    this.u = null;
  }
}

/** Padding above and below; constant values are centred. */
function padded(low, high) {
  if (low === null || high === null || low === undefined || high === undefined) return [0, 1];
  const air = high > low ? (high - low) * 0.08 : Math.abs(high) * 0.05 || 1;
  return [low - air, high + air];
}

/** A scale that includes zero, for counts. */
export const withZero = (u, low, high) => (low || high ? [Math.min(0, low * 1.12), Math.max(0, high * 1.12)] : [0, 1]);
