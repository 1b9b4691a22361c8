// The URL contains the state of the view: /?view=views&table=t&key=a,b&span=6h. Handles back, forward, links and reloads.

const listeners = new Set();
export const FIRST_VIEW = "views";
// The empty text is a key too, such as the site of readings that have none.
const MAY_BE_EMPTY = "key";

/** @returns {{view: string, params: URLSearchParams}} the view in the URL */
export function here() {
  const params = new URLSearchParams(location.search);
  const view = params.get("view") ?? FIRST_VIEW;
  params.delete("view");
  return { view, params };
}

/** URL of a view; `values` are [name, value] pairs or an object, empty values are omitted. */
export function link(view, values = {}) {
  const params = new URLSearchParams({ view });
  const pairs = values instanceof URLSearchParams || Array.isArray(values) ? values : Object.entries(values);
  for (const [name, value] of pairs) {
    for (const one of Array.isArray(value) ? value : [value]) {
      if (one !== null && one !== undefined && (one !== "" || name === MAY_BE_EMPTY)) params.append(name, one);
    }
  }
  // Commas and colons are valid in a query string, and keep the URL readable.
  return `/?${params.toString().replaceAll("%2C", ",").replaceAll("%3A", ":")}`;
}

/** URL of the current view with changed parameters; null removes one, a list repeats it. */
export function changed(changes) {
  const { view, params } = here();
  for (const [name, value] of Object.entries(changes)) {
    params.delete(name);
    if (value === null || value === undefined || (value === "" && name !== MAY_BE_EMPTY)) continue;
    for (const one of Array.isArray(value) ? value : [value]) params.append(name, one);
  }
  return link(view, params);
}

export function go(address) {
  if (address === location.pathname + location.search) return;
  history.pushState(null, "", address);
  notify();
}

/** Like `go`, but without a history entry: for defaults that the page selects. */
export function settle(address) {
  history.replaceState(null, "", address);
  notify();
}

export function startRouter(listener) {
  listeners.add(listener);
  addEventListener("popstate", notify);
  document.addEventListener("click", (event) => {
    const anchor = event.target.closest?.("a[href]");
    const plain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey;
    if (!anchor || !plain || event.defaultPrevented || anchor.target || anchor.hasAttribute("download")) return;
    const to = new URL(anchor.href);
    if (to.origin !== location.origin || to.pathname !== "/" || to.hash) return;
    event.preventDefault();
    go(to.pathname + to.search);
  });
  notify();
}

function notify() {
  const at = here();
  listeners.forEach((listener) => listener(at));
}
