// Messages of views without content: loading, empty, failed.

import { h, say } from "./dom.js";

const WAIT_MS = 120;

export function loading(text) {
  say(text);
  return h("div", { class: "state", role: "presentation" }, h("span", { class: "pulse", "aria-hidden": "true" }), text);
}

/** Indicate loading after a short delay. Existing content stays visible. Call the returned function at the end. */
export function waiting(body, text) {
  const timer = setTimeout(() => {
    if (body.hasChildNodes()) body.classList.add("busy");
    else body.append(loading(text));
  }, WAIT_MS);
  return () => {
    clearTimeout(timer);
    body.classList.remove("busy");
  };
}

/** There is no content; `next` are elements for the next step. */
export function empty(title, text, ...next) {
  say(title);
  return h(
    "div",
    { class: "state empty" },
    h("h2", {}, title),
    h("p", {}, text),
    next.length ? h("p", { class: "next" }, next) : null,
  );
}

/** An error with the hint of the API. `again` retries. */
export function failed(problem, again) {
  const status = problem.status ? `Status ${problem.status}` : "";
  const known = problem.title !== undefined;
  if (!known) console.warn(problem);
  if (problem.status === 401) document.dispatchEvent(new Event("fluvial-key-wanted"));
  return h(
    "div",
    { class: "state failed", role: "alert" },
    h("h2", {}, known ? problem.title : "Error in the page", status ? h("small", {}, status) : null),
    problem.message && problem.message !== problem.title
      ? h("p", { class: problem.message.includes("\n") ? "lines" : null }, problem.message)
      : null,
    problem.hint ? h("p", { class: "hint" }, problem.hint) : null,
    h("p", { class: "next" }, again ? h("button", { type: "button", onclick: again }, "Try again") : null),
  );
}
