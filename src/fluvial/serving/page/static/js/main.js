// Starts the page: navigation, clock, time zone, theme, API key; and mounts the view in the URL.

import { apiKey, useApiKey } from "./api.js";
import { entitle, h, refresh, replace } from "./dom.js";
import { askForKey } from "./key-dialog.js";
import { FIRST_VIEW, here, link, startRouter } from "./router.js";
import { empty } from "./states.js";
import { declaration } from "./tables.js";
import { startTheme } from "./theme.js";
import { clockTime } from "./time.js";
import * as alerts from "./views/alerts.js";
import * as fleet from "./views/fleet.js";
import * as views from "./views/materialized.js";
import * as sql from "./views/sql.js";
import * as status from "./views/status.js";
import { followZone, startZoneChoice } from "./zone-choice.js";

/** A view has `title`, `isOffered(declaration)`, and `mount(root)`, which returns `{update(params), unmount()}`. */
const VIEWS = { views, fleet, sql, status, alerts };
const root = document.getElementById("view");
let current = null;

function show({ view, params }) {
  if (current?.name === view) {
    current.mounted.update(params);
    return;
  }
  current?.mounted.unmount();
  replace(root);
  followZone();
  const module = Object.hasOwn(VIEWS, view) ? VIEWS[view] : null;
  root.className = `view-${module ? view : "unknown"}`;
  entitle(module?.title ?? "Unknown page");
  const mounted = module ? module.mount(root) : unknown(view);
  current = { name: view, mounted };
  showTabs();
  mounted.update(params);
}

function unknown(view) {
  replace(root, empty("Unknown page", `There is no page “${view}”.`, h("a", { href: link(FIRST_VIEW) }, "Go to the start")));
  return { update() {}, unmount() {} };
}

/** Offer the views that have something to show. If that is unknown, offer all: each of them reports the problem. */
async function showTabs() {
  const declared = await declaration().catch(() => null);
  const offered = Object.entries(VIEWS).filter(([name, module]) => !declared || name === current.name || module.isOffered(declared));
  refresh(document.getElementById("nav"), offered.map(([name, module]) => h("a", { href: link(name), "aria-current": name === current.name ? "page" : null }, module.title)));
  offerZones(declared?.views.map(({ series }) => series?.zone).filter(Boolean) ?? []);
}

function again() {
  current?.mounted.unmount();
  current = null;
  tick();
  show(here());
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
    again();
  };
  button.addEventListener("click", () => ask(""));
  addEventListener("unhandledrejection", (event) => {
    if (event.reason?.name === "AbortError") event.preventDefault();
  });
  document.addEventListener("fluvial-key-wanted", () => ask("The API requires a valid key."));
  mark();
}

function tick() {
  document.getElementById("clock").textContent = clockTime(Date.now());
}

const offerZones = startZoneChoice(document.getElementById("zone"), again);
startTheme(document.getElementById("theme"));
setInterval(tick, 1000);
tick();
startKey();
startRouter(show);
