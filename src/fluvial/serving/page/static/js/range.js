// The time range of a view: the newest `span` of the data, which moves with new rows, or a fixed [from, to).

import { h } from "./dom.js";
import { changed, draftOf, go, here, keepDraft, note, parameter } from "./router.js";
import { HOUR, MINUTE, SECOND, YEAR, fromWall, instant, parseInstant, parseSpan, rfc3339, spanLabel, zone } from "./time.js";

const SHORTEST = 10 * SECOND;
const LONGEST = 100 * YEAR;

/** The range in the address: {from, to} or {span, text, isDefault}. `fallback` is a span such as "1h"; that of "all" is Infinity. */
export function rangeOf(params, fallback) {
  const [from, to] = ["from", "to"].map((name) => parameter(params, name, parseInstant, "a time such as 2026-03-01T12:00:00Z"));
  if (from !== null && to !== null && from < to) return { from, to };
  if (from !== null || to !== null) note("The page ignores the range in its address: it needs `from`, and a later `to`.");
  const parse = (text) => (text === "all" ? Infinity : parseSpan(text) <= LONGEST ? parseSpan(text) : null);
  const span = parameter(params, "span", parse, "all, or a length of up to 100 years, such as 6h or 30d");
  return span ? { span, text: params.get("span") } : { span: parseSpan(fallback), text: fallback, isDefault: true };
}

const showRange = (from, to) => go(changed({ from: rfc3339(from), to: rfc3339(to), span: null }));

/** Show about [from, to), within the allowed lengths and rounded to full seconds or minutes. */
export function goTo(from, to) {
  const length = Math.min(LONGEST, Math.max(SHORTEST, to - from));
  const begin = (from + to - length) / 2;
  const grain = length >= HOUR ? MINUTE : SECOND;
  const round = (ms) => Math.round(ms / grain) * grain;
  showRange(round(begin), round(begin + length));
}

/** Move the range by a share of its length, and zoom by a factor around its centre. `shown` is the range on screen. */
export function shifted(shown, { move = 0, zoom = 1 }) {
  // The address may be ahead of the screen: repeated clicks continue from the range of the previous one.
  const asked = rangeOf(here().params);
  const { from, to } = asked.from === undefined ? shown : asked;
  const length = to - from;
  const middle = (from + to) / 2 + move * length;
  goTo(middle - (length * zoom) / 2, middle + (length * zoom) / 2);
}

const SHIFTS = [
  ["‹", "Earlier", { move: -0.5 }],
  ["›", "Later", { move: 0.5 }],
  ["+", "Zoom in", { zoom: 0.5 }],
  ["−", "Zoom out", { zoom: 2 }],
];

/** Presets, exact bounds, and buttons to move and zoom. `shown` is the range on screen: {from, to} or null. */
export function rangeBar({ range, shown, presets, column = "time" }) {
  const links = presets.map((text) => {
    const [label, title] = text === "all" ? ["All", "All rows"] : [spanLabel(text), `The newest ${spanLabel(text)}`];
    const href = changed({ span: text, from: null, to: null });
    return h("a", { href, title, class: "choice", "aria-current": range.text === text ? "true" : null }, label);
  });
  const buttons = SHIFTS.map(([text, label, change]) =>
    h(
      "button",
      { type: "button", title: label, "aria-label": label, disabled: !shown, onclick: () => shifted(shown, change) },
      text,
    ),
  );
  return h(
    "div",
    { class: "rangebar", title: `Range of ${column}` },
    h("div", { class: "choices", role: "group", "aria-label": "The newest" }, links),
    h("div", { class: "choices", role: "group", "aria-label": "Move and zoom" }, buttons),
    boundsForm(shown),
  );
}

function boundsForm(shown) {
  const { view, params } = here();
  const base = JSON.stringify(["table", "span", "from", "to"].map((name) => params.get(name)));
  const keep = ({ name }, text) => keepDraft(`${view} ${name}`, base, text);
  const field = (name) =>
    h("input", {
      name,
      type: "text",
      class: "instant",
      value: draftOf(`${view} ${name}`, base) ?? (shown ? instant(shown[name]) : ""),
      "aria-label": `${name}, ${zone()}`,
      placeholder: "yyyy-mm-dd hh:mm",
      autocomplete: "off",
      spellcheck: "false",
    });
  const oninput = ({ target }) => {
    target.setCustomValidity("");
    keep(target, target.value);
  };
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = [event.target.elements.from, event.target.elements.to];
    const times = fields.map(({ value }) => parseInstant(value, fromWall));
    fields.forEach((one, i) =>
      one.setCustomValidity(times[i] === null ? "Enter an existing time, such as 2026-03-01 12:00" : ""),
    );
    if (!times.includes(null) && times[1] <= times[0]) fields[1].setCustomValidity("The end must be after the start");
    if (!event.target.reportValidity()) return;
    for (const one of fields) keep(one);
    showRange(...times);
  };
  return h(
    "form",
    { class: "exact", onsubmit, oninput, novalidate: true, "aria-label": "Exact range" },
    field("from"),
    h("span", { "aria-hidden": "true" }, "–"),
    field("to"),
    h("button", { type: "submit" }, "Show"),
  );
}
