// Starts the page: navigation, clock, time zone, theme, API key; and mounts the view in the address.

import { apiKey, useApiKey } from "./api.js";
import { entitle, h, refresh, replace } from "./dom.js";
import { askForKey } from "./key-dialog.js";
import { FIRST_VIEW, link, notify, startRouter, valuesOf } from "./router.js";
import { empty } from "./states.js";
import { declaration, onDeclaration } from "./tables.js";
import { startTheme } from "./theme.js";
import { clockTime } from "./time.js";
import * as alerts from "./views/alerts.js";
import * as fleet from "./views/fleet.js";
import * as views from "./views/materialized.js";
import * as sql from "./views/sql.js";
import * as status from "./views/status.js";
import { ZoneChoice, chosenZone, followZone } from "./zone-choice.js";

/** A view has `title`, `isOffered(declaration)`, and `mount(root)`, which returns `{update(params), unmount()}`. */
const VIEWS = { views, fleet, sql, status, alerts };
const root = document.getElementById("view");
const zoneChoice = new ZoneChoice(document.getElementById("zone"));
// A tab opens as the user has left it.
const lastValues = new Map();
let current = null;
// Undefined while it is loading, and null if that has failed.
let declared;

function show({ view, params }) {
  zoneChoice.update(params);
  lastValues.set(view, valuesOf(params));
  if (current?.name !== view || current.zone !== chosenZone()) mount(view);
  showTabs();
  current.mounted.update(params);
}

function mount(name) {
  current?.mounted.unmount();
  replace(root);
  followZone();
  tick();
  const module = Object.hasOwn(VIEWS, name) ? VIEWS[name] : null;
  root.className = `view-${module ? name : "unknown"}`;
  entitle(module?.title ?? "Unknown page");
  current = { name, zone: chosenZone(), mounted: module ? module.mount(root) : mountUnknown(name) };
  declaration().catch(() => {
    declared ??= null;
    showTabs();
  });
}

function mountUnknown(name) {
  replace(root, empty("Unknown page", `There is no page “${name}”.`, h("a", { href: link(FIRST_VIEW) }, "Go to the start")));
  return { update() {}, unmount() {} };
}

/** Offer the views that have something to show. If that cannot be read, offer all: each of them reports the problem. */
function showTabs() {
  if (declared === undefined) return;
  const offered = Object.entries(VIEWS).filter(
    ([name, module]) => !declared || name === current.name || module.isOffered(declared),
  );
  const tabs = offered.map(([name, module]) => {
    const isCurrent = name === current.name;
    const href = link(name, { ...lastValues.get(name), zone: chosenZone() });
    return h("a", { href, "aria-current": isCurrent ? "page" : null }, module.title);
  });
  refresh(document.getElementById("nav"), tabs);
}

function startKey() {
  const button = document.getElementById("key");
  const mark = () => {
    button.textContent = apiKey() ? "API key set" : "API key";
  };
  const ask = async (reason) => {
    const key = await askForKey(reason, apiKey());
    if (key === null) return;
    useApiKey(key);
    mark();
    current.mounted.unmount();
    current = null;
    notify();
  };
  button.addEventListener("click", () => ask(""));
  document.addEventListener("fluvial-key-wanted", () => ask("The API requires a valid key."));
  mark();
}

function tick() {
  document.getElementById("clock").textContent = clockTime(Date.now());
}

addEventListener("unhandledrejection", (event) => {
  if (event.reason?.name === "AbortError") event.preventDefault();
});
// Following this link would replace the fragment, which can have parameters.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  root.focus();
});
onDeclaration((latest) => {
  declared = latest;
  zoneChoice.offer(declared.views.map(({ series }) => series?.zone));
  showTabs();
});
startTheme(document.getElementById("theme"));
setInterval(tick, 1000);
startKey();
startRouter(show);
