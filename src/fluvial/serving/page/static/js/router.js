// The address has the whole state of the page: /?view=views&table=t&key=a,b&span=6h&zone=Europe/Berlin.
// Handles back, forward, links and reloads. Only text that is still being typed is kept elsewhere, as a draft.

import { address } from "./api.js";
import { h, replace } from "./dom.js";

export const FIRST_VIEW = "views";
// Servers and proxies refuse long addresses. So their parameters move to the fragment, which browsers do not send.
const LONGEST_QUERY = 4000;

let listener = () => {};
const notes = new Set();
const drafts = new Map();

export const currentAddress = () => location.pathname + location.search + location.hash;

/** @returns {{view: string, params: URLSearchParams}} the view in the address */
export function here() {
  const params = new URLSearchParams(`${location.search}&${location.hash.slice(1)}`);
  const view = params.get("view") ?? FIRST_VIEW;
  params.delete("view");
  return { view, params };
}

/** The address of a view, in the current time zone unless `values` have one. Empty values are omitted, and lists repeated. */
export function link(view, values = {}) {
  const zone = "zone" in values ? values.zone : here().params.get("zone");
  const whole = address("/", { view, ...values, zone });
  return whole.length > LONGEST_QUERY ? whole.replace("&", "#") : whole;
}

/** Parameters as the `values` of a link. */
export const valuesOf = (params) => Object.fromEntries([...params.keys()].map((name) => [name, params.getAll(name)]));

/** The address of the current view with changed parameters; null removes one. */
export function changed(changes) {
  const { view, params } = here();
  return link(view, { ...valuesOf(params), ...changes });
}

export function go(target) {
  if (target === currentAddress()) return;
  history.pushState(null, "", target);
  notify();
}

/** Like `go`, but without a history entry: for defaults that the page selects. */
export function settle(target) {
  history.replaceState(null, "", target);
  notify();
}

/** Say that the page does not show what the address asks for. The note stays until the address changes. */
export function note(text) {
  if (notes.has(text)) return;
  notes.add(text);
  document.getElementById("notes").append(h("li", {}, text));
}

/** The result of `parse` for a parameter; null if it is absent. If there is no result, a note says what was `expected`. */
export function parameter(params, name, parse, expected) {
  if (!params.has(name)) return null;
  const value = parse(params.get(name)) ?? null;
  if (value === null) note(`The page ignores ${name}=${params.get(name).slice(0, 100)} in its address: that is not ${expected}.`);
  return value;
}

/** The text that was typed into a field while the address had the value `base` for it; undefined if there is none. */
export const draftOf = (field, base) => (drafts.get(field)?.base === base ? drafts.get(field).text : undefined);

/** Keep typed text while other tabs are shown. Without a text, forget it. */
export const keepDraft = (field, base, text) => drafts.set(field, { base, text });

export function startRouter(onChange) {
  listener = onChange;
  addEventListener("popstate", notify);
  document.addEventListener("click", (event) => {
    const anchor = event.target.closest?.("a[href]");
    const isPlain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey;
    if (!anchor || !isPlain || event.defaultPrevented || anchor.target || anchor.hasAttribute("download")) return;
    const to = new URL(anchor.href);
    if (to.origin !== location.origin || to.pathname !== "/") return;
    event.preventDefault();
    go(to.pathname + to.search + to.hash);
  });
  notify();
}

export function notify() {
  notes.clear();
  replace(document.getElementById("notes"));
  listener(here());
}
