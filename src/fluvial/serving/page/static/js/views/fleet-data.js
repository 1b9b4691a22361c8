// The newest row of every series of a view.

import { getJson, queryRows } from "../api.js";
import { batchesOf, joinKey, keyOfRow } from "../keys.js";
import { endOfRow, timeOf } from "../tables.js";
import { HOUR, millis, rfc3339 } from "../time.js";
import { compareValues } from "../values.js";

const MOST_SERIES = 20_000;
// The catalogue only knows the hour of a series' newest window, so all windows of that hour are read.
const MOST_ROWS = 200_000;
const CATALOGUE_PAGE = 5000;
const CONCURRENT_REQUESTS = 4;

/**
 * @returns {{devices, isComplete: boolean}} Each device is {key, joined, row, seen}. `seen` is the time of its latest event, or
 *   the end of its newest window. Only keys that begin with `prefix` are read.
 */
export async function loadFleet(table, prefix, onProgress, signal) {
  const most = table.step_ms ? Math.min(MOST_SERIES, Math.floor(MOST_ROWS / Math.ceil(HOUR / table.step_ms))) : MOST_SERIES;
  const { entries, isComplete } = await listSeries(table, prefix, most, signal);
  const requests = [...Map.groupBy(entries, (entry) => (table.step_ms ? entry.last_seen : null))].flatMap(([hour, group]) => {
    const range = hour ? { from: hour, to: rfc3339(millis(hour) + HOUR), order: "oldest" } : {};
    return batchesOf(group.map(({ key }) => joinKey(key))).map((keys) => ({ table: table.name, key: keys, ...range }));
  });
  const devices = new Map();
  const work = async () => {
    for (let request = requests.pop(); request; request = requests.pop()) {
      for (const row of await queryRows(request, signal, Infinity)) {
        const key = keyOfRow(table, row);
        const time = timeOf(row[table.time]);
        if (time === null) continue;
        const seen = table.step_ms ? Math.min(endOfRow(table, time), Date.now()) : time;
        devices.set(joinKey(key), { key, joined: joinKey(key), row, seen });
      }
      onProgress(devices.size, entries.length);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, work));
  return { devices: [...devices.values()], isComplete };
}

async function listSeries(table, prefix, most, signal) {
  let [entries, cursor] = [[], null];
  do {
    const page = await getJson(
      "/v1/series",
      { table: table.name, prefix: joinKey([prefix]), limit: Math.min(CATALOGUE_PAGE, most - entries.length), cursor },
      signal,
    );
    [entries, cursor] = [entries.concat(page.series), page.next];
  } while (cursor && entries.length < most);
  return { entries: entries.filter((entry) => entry.last_seen || !table.step_ms), isComplete: !cursor };
}

/** Sort by `valueOf`, whose values have a type, and equal ones by their keys. Missing values come last in both directions. */
export function sortDevices(devices, valueOf, { type, isDescending }) {
  const entries = devices.map((device) => ({ device, value: valueOf(device) ?? null }));
  const compare = (a, b) =>
    a === null || b === null ? (a === null) - (b === null) : (isDescending ? -1 : 1) * compareValues(a, b, type);
  entries.sort((a, b) => compare(a.value, b.value) || compareValues(a.device.joined, b.device.joined));
  return entries.map(({ device }) => device);
}
