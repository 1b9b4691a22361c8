// The choice of the time zone: automatic, UTC, that of the browser, or one of the declared calendars.
// It is a part of the address, because days and their totals depend on it.

import { h } from "./dom.js";
import { changed, go, parameter } from "./router.js";
import { useZone, zone } from "./time.js";

const STORED = "fluvial-zone";
const LOCAL = Intl.DateTimeFormat().resolvedOptions().timeZone;

let chosen;
const automatic = h("option", { value: "" });

/** The zone in the address; undefined if the data decide. */
export const chosenZone = () => chosen;

/** Show times in the zone of a table or result, or without one in UTC, unless the address has a zone. */
export function followZone(name) {
  useZone(chosen ?? (isKnown(name) ? name : "UTC"));
  automatic.textContent = chosen ? "Automatic" : `${zone()} (auto)`;
}

export class ZoneChoice {
  constructor(select) {
    this.select = select;
    select.append(automatic);
    select.addEventListener("change", () => {
      withStorage(() => localStorage.setItem(STORED, select.value));
      go(changed({ zone: select.value }));
    });
    // The last choice only applies to the start page. Any other address must show the same in every browser.
    const stored = withStorage(() => localStorage.getItem(STORED));
    if (!location.search && isKnown(stored)) history.replaceState(null, "", changed({ zone: stored }));
  }

  update(params) {
    chosen =
      parameter(params, "zone", (name) => (isKnown(name) ? name : null), "a time zone that this browser knows") ?? undefined;
    this.offer(["UTC", LOCAL, chosen]);
  }

  offer(names) {
    const offered = new Set([...this.select.options].map(({ value }) => value));
    for (const name of new Set(names.filter(isKnown)).difference(offered)) {
      this.select.append(h("option", { value: name }, name === LOCAL && name !== "UTC" ? `${name} (local)` : name));
    }
    this.select.value = chosen ?? "";
  }
}

function withStorage(use) {
  try {
    return use();
  } catch {
    return null; // The browser forbids storage.
  }
}

function isKnown(name) {
  try {
    return Boolean(name && new Intl.DateTimeFormat("en-GB", { timeZone: name }));
  } catch {
    return false;
  }
}
