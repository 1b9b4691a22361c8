// The choice of the time zone: UTC, that of the browser, or one of the declared calendars. It is stored in the browser.

import { h, refresh } from "./dom.js";
import { useZone, zone } from "./time.js";

const STORED = "fluvial-zone";
const LOCAL = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** Returns a function that offers further zones. */
export function startZoneChoice(select, onChange) {
  try {
    useZone(localStorage.getItem(STORED) ?? "UTC");
  } catch {
    // Storage is not available, or has an unknown zone: times are UTC.
  }
  select.addEventListener("change", () => {
    useZone(select.value);
    try {
      localStorage.setItem(STORED, select.value);
    } catch {
      // The choice applies to this page only.
    }
    onChange();
  });
  const offer = (others) => {
    const names = [...new Set(["UTC", LOCAL, zone(), ...others.filter(isKnown)])];
    refresh(select, names.map((name) => h("option", { value: name }, name === LOCAL && name !== "UTC" ? `${name} (local)` : name)));
    select.value = zone();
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
