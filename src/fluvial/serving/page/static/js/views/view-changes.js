// Reads the rows of a view again when they change, and shows its lag.

import { getJson } from "../api.js";
import { h, refresh, replace } from "../dom.js";
import { follow } from "../live.js";
import { statusTags } from "./graph-node.js";

// After this time, a change is in Cassandra, unless the sink lags.
const SETTLED_MS = 2000;
// The pause before the next read is at least so many times as long as the last one took.
const PAUSE_FACTOR = 5;
const LAG_INTERVAL_MS = 5000;
const STATES = { live: "Auto-refresh on", waiting: "Reconnecting", off: "Auto-refresh off" };

/** Call `read` after changes of some keys, or of all, until `signal` aborts. `mark` shows the connection's state. */
export function followChanges({ table, keys, mark }, read, signal) {
  let changedAt = 0;
  let timer = null;
  let pause = SETTLED_MS;
  const readAgain = async () => {
    const began = Date.now();
    await read();
    pause = Math.max(SETTLED_MS, PAUSE_FACTOR * (Date.now() - began));
    timer = changedAt > began - SETTLED_MS && !signal.aborted ? setTimeout(readAgain, pause) : null;
  };
  const onChange = () => {
    changedAt = Date.now();
    timer ??= setTimeout(readAgain, pause);
  };
  const onState = (state, problem) => {
    mark.className = `live ${state === "live" ? "on" : "off"}`;
    mark.title = problem?.message ?? "";
    replace(mark, STATES[state]);
    if (state === "live") onChange();
  };
  const unfollow = follow({ table, keys }, { onRow: onChange, onDelete: onChange, onGap: onChange, onState });
  signal.addEventListener("abort", () => {
    clearTimeout(timer);
    unfollow();
    replace(mark);
  });
}

/** Show the state of a view's node of the graph in an element, until `signal` aborts. */
export async function followLag(node, element, signal) {
  if (!document.hidden) {
    // The rows are useful without the lag, and the tab "Status" reports the problem.
    const status = await getJson("/v1/status", {}, signal).catch(() => null);
    if (!signal.aborted) refresh(element, status ? statusTags(node, status) : h("span", { class: "tag" }, "delay unknown"));
  }
  if (!signal.aborted) setTimeout(() => followLag(node, element, signal), LAG_INTERVAL_MS);
}
