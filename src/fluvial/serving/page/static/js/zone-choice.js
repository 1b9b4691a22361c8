// The choice of the time zone: automatic, UTC, that of the browser, or one of the declared calendars. It is stored in the browser.

import { h } from "./dom.js";
import { useZone, zone } from "./time.js";

const STORED = "fluvial-zone";
const LOCAL = Intl.DateTimeFormat().resolvedOptions().timeZone;

let chosen = "";
const automatic = h("option", { value: "" });

/** The zone that the user has chosen; undefined if the data decides. */
export const chosenZone = () => chosen || undefined;

/** Show times in the zone of a table or result, or without one in UTC, unless the user has chosen a zone. */
export function followZone(name) {
  useZone(chosen || (name && isKnown(name) ? name : "UTC"));
  automatic.textContent = chosen ? "Automatic" : `${zone()} (auto)`;
}

/** Returns a function that offers further zones. */
export function startZoneChoice(select, onChange) {
  try {
    const stored = localStorage.getItem(STORED);
    if (stored && isKnown(stored)) chosen = stored;
  } catch {
    // Storage is not available: the zone is automatic.
  }
  followZone();
  select.append(automatic);
  select.addEventListener("change", () => {
    chosen = select.value;
    followZone();
    try {
      localStorage.setItem(STORED, chosen);
    } catch {
      // The choice applies to this page only.
    }
    onChange();
  });
  const offer = (others) => {
    const offered = [...select.options].map(({ value }) => value);
    const names = [...new Set(["UTC", LOCAL, chosen, ...others.filter(isKnown)])].filter((name) => !offered.includes(name));
    select.append(...names.map((name) => h("option", { value: name }, name === LOCAL && name !== "UTC" ? `${name} (local)` : name)));
    select.value = chosen;
  };
  offer([]);
  return offer;
}

function isKnown(name) {
  try {
    return Boolean(new Intl.DateTimeFormat("en-GB", { timeZone: name }));
  } catch {
    return false;
  }
}
