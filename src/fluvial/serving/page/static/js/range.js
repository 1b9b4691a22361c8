// The time range of a view: the newest `span` of the data, which moves with new rows, or a fixed [from, to).

import { h } from "./dom.js";
import { changed, go, here } from "./router.js";
import { HOUR, MINUTE, SECOND, YEAR, fromWall, instant, parseInstant, parseSpan, rfc3339, spanLabel, zone } from "./time.js";

const SHORTEST = 10 * 1000;
const LONGEST = 27 * YEAR;

/** The time range in the URL: {from, to} or {span, text, isDefault}; `fallback` is a span such as "1h". The span of "all" is Infinity. */
export function rangeOf(params, fallback) {
  const from = parseInstant(params.get("from"));
  const to = parseInstant(params.get("to"));
  if (from !== null && to !== null && from < to) return { from, to };
  const text = params.get("span");
  if (text === "all") return { span: Infinity, text };
  return parseSpan(text) ? { span: Math.min(LONGEST, parseSpan(text)), text } : { span: parseSpan(fallback), text: fallback, isDefault: true };
}

/** Show [from, to), within the allowed lengths and rounded to full seconds or minutes. */
export function goTo(from, to) {
  const length = Math.min(LONGEST, Math.max(SHORTEST, to - from));
  const begin = (from + to - length) / 2;
  const grain = length >= HOUR ? MINUTE : SECOND;
  const even = (ms) => rfc3339(Math.round(ms / grain) * grain);
  go(changed({ from: even(begin), to: even(begin + length), span: null }));
}

/** Move the range by a share of its length, and zoom by a factor around its centre. `shown` is the range on screen. */
export function shifted(shown, { move = 0, zoom = 1 }) {
  // The URL may be ahead of the screen: repeated clicks continue from the range of the previous one.
  const asked = rangeOf(here().params, "1h");
  const { from, to } = asked.span === undefined ? asked : shown;
  const length = to - from;
  const middle = (from + to) / 2 + move * length;
  goTo(middle - (length * zoom) / 2, middle + (length * zoom) / 2);
}

/** Presets, exact bounds, and buttons to move and zoom. `shown` is the range on screen: {from, to} or null. */
export function rangeBar({ range, shown, presets }) {
  const button = (text, label, change) =>
    h("button", { type: "button", title: label, "aria-label": label, disabled: !shown, onclick: () => shifted(shown, change) }, text);
  const presetLinks = presets.map((text) =>
    h("a", { href: changed({ span: text, from: null, to: null }), class: "choice", "aria-current": range.text === text ? "true" : null, title: text === "all" ? "All rows" : `The newest ${spanLabel(text)}` }, text === "all" ? "All" : spanLabel(text)),
  );
  return h(
    "div",
    { class: "rangebar" },
    h("div", { class: "choices", role: "group", "aria-label": "The newest" }, presetLinks),
    h("div", { class: "choices", role: "group", "aria-label": "Move and zoom" }, button("‹", "Earlier", { move: -0.5 }), button("›", "Later", { move: 0.5 }), button("+", "Zoom in", { zoom: 0.5 }), button("−", "Zoom out", { zoom: 2 })),
    exact(shown),
  );
}

/** Update the bounds of a moving range, unless the user has begun to enter an exact one. */
export function renewBounds(element, shown) {
  if (!shown) return;
  for (const field of element.querySelectorAll("form:not([data-edited]) input.instant")) {
    if (field !== document.activeElement) field.value = instant(shown[field.name]);
  }
}

function exact(shown) {
  const field = (name, value) => h("input", { class: "instant", type: "text", name, "aria-label": `${name}, ${zone()}`, value: value === undefined ? "" : instant(value), placeholder: "yyyy-mm-dd hh:mm", size: 16, autocomplete: "off", spellcheck: "false" });
  const from = field("from", shown?.from);
  const to = field("to", shown?.to);
  const use = (event) => {
    event.preventDefault();
    const [begin, end] = [from, to].map(({ value }) => parseInstant(value, fromWall));
    from.setCustomValidity(begin === null ? "Use the format 2026-03-01 12:00" : "");
    to.setCustomValidity(end === null ? "Use the format 2026-03-01 12:00" : begin !== null && end <= begin ? "The end must be after the start" : "");
    if (event.target.reportValidity()) goTo(begin, end);
  };
  const edit = (event) => {
    event.target.setCustomValidity("");
    event.currentTarget.dataset.edited = "";
  };
  return h("form", { class: "exact", onsubmit: use, oninput: edit, novalidate: true, "aria-label": "Exact range" }, from, h("span", { "aria-hidden": "true" }, "–"), to, h("button", { type: "submit" }, "Show"));
}
