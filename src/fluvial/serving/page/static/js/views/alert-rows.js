// The rows that make alerts fire. They are read from the alerts' views, because the table of alerts does not store them.

import { queryRows } from "../api.js";
import { batchesOf, joinKey, keyOfRow, splitKey } from "../keys.js";
import { parseInstant } from "../time.js";
import { NULL } from "../values.js";

const NULL_PART = "%00";
const MOST_EXPLAINED = 200;
const MOST_ROWS = 2000;

/** The parts of an alert's key, as /v1/query names them. */
export const keyOfAlert = ({ key }) => key.split(",").map((part) => (part === NULL_PART ? NULL : splitKey(part)[0]));

/** Whether the key of an alert selects its rows in a view. */
export const hasViewKey = (view, alert) => keyOfAlert(alert).length === view.key.length && !view.key.includes(view.time);

/** A map from the first firing alerts to their rows. `known` has the views by name. */
export async function readAlertRows(alerts, known, signal) {
  const firing = alerts.filter((alert) => alert.state === "firing" && known.has(alert.pipeline)).slice(0, MOST_EXPLAINED);
  const rowByAlert = new Map();
  for (const [name, ofView] of Map.groupBy(firing, ({ pipeline }) => pipeline)) {
    const view = known.get(name);
    const keyOf = (alert) => (hasViewKey(view, alert) ? joinKey(keyOfAlert(alert)) : "");
    const rows = await readRowsOf(view, ofView.every((alert) => hasViewKey(view, alert)) ? ofView.map(keyOf) : null, signal);
    const rowsByKey = Map.groupBy(rows, (row) => (view.key.includes(view.time) ? "" : joinKey(keyOfRow(view, row))));
    for (const alert of ofView) {
      const candidates = rowsByKey.get(keyOf(alert)) ?? [];
      const timed = candidates.find((row) => parseInstant(row[view.time]) === alert.at);
      // An alert of a view that has no time in its primary key has the time at which it fired.
      rowByAlert.set(alert, timed ?? (view.needs_key || view.key.includes(view.time) ? undefined : candidates[0]));
    }
  }
  return rowByAlert;
}

/** The alerts are still worth showing if the API refuses their rows. */
async function readRowsOf(view, keys, signal) {
  const read = (key) =>
    queryRows({ table: view.name, key, order: view.time ? "newest" : null, limit: MOST_ROWS }, signal, MOST_ROWS);
  try {
    return (await Promise.all((keys ? batchesOf([...new Set(keys)]) : [[]]).map(read))).flat();
  } catch (problem) {
    if (problem.status === 400 || problem.status === 403) return [];
    throw problem;
  }
}
