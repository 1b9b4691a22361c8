// The caption of a panel, with entries for its lines and fills.

import { h, svg } from "../dom.js";
import { stylesOf } from "./panels.js";

const swatch = (...drawing) => svg("svg", { viewBox: "0 0 28 12", width: 28, height: 12, "aria-hidden": "true" }, drawing);
const line = (dash, width = 1.75) =>
  svg("path", { d: "M1 6H27", class: "key-line", "stroke-width": width, "stroke-dasharray": dash });
const entry = (drawing, text) => h("span", {}, drawing, text);

export function caption(frame, panel, unit) {
  const { main, band, others } = stylesOf(panel);
  const entries = [
    panel.columns.length > 1 || panel.subject !== null ? entry(swatch(line(null)), main.name) : null,
    band
      ? entry(
          swatch(svg("rect", { x: 1, y: 1, width: 26, height: 10, class: "key-band" })),
          band.map(({ name }) => name.trim()).join("–"),
        )
      : null,
    others.map(([column, dash]) => entry(swatch(line(dash.join(" "), 1.25)), column.name)),
    frame.early && panel.isFirst ? entry(swatch(band ? hatched() : null, line("4 4")), "early: may still change") : null,
  ];
  const title = panel.subject ?? (panel.columns.length > 1 ? main.field : main.name);
  return [
    h("span", { class: "title" }, title || "(empty)", unit ? h("span", { class: "unit" }, unit) : null),
    h("span", { class: "legend" }, entries),
  ];
}

function hatched() {
  return [4, 10, 16, 22].map((x) => svg("path", { d: `M${x - 3} 11L${x + 5} 1`, class: "key-hatch" }));
}
