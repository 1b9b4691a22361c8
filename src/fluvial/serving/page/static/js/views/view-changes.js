// Reads the rows of a view again when they change.

import { replace } from "../dom.js";
import { follow } from "../live.js";

// After this time, a change is in Cassandra, unless the sink lags.
const SETTLED_MS = 2000;
// The pause before the next read is at least so many times as long as the last one took.
const PAUSE_FACTOR = 5;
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
  const unfollow = follow({ table, keys }, { onRow: onChange, onDelete: onChange, onGap: onChange, onPing() {}, onState });
  signal.addEventListener("abort", () => {
    clearTimeout(timer);
    unfollow();
    replace(mark);
  });
}
