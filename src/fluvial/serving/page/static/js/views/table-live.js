// Keeps the rows on screen current.

import { replace } from "../dom.js";
import { plural } from "../format.js";
import { follow } from "../live.js";
import { DELETED, catchUp, take } from "../series-data.js";
import { instant, millis, zone } from "../time.js";

// After this time, a row of the result topic is in Cassandra, unless the sink lags.
const SETTLED_MS = 3000;

/** Apply live rows to `data` until `signal` aborts. Calls `onChange` at most once per frame; `mark` shows the connection's state. */
export function followRows(data, keys, { mark, onChange, onGap }, signal) {
  let [frame, settling, rows, live] = [null, null, 0, []];
  const showState = (kind, text, title) => {
    mark.className = `live ${kind}`;
    mark.title = title ?? "";
    replace(mark, text);
  };
  const draw = () => {
    frame ??= requestAnimationFrame(() => {
      frame = null;
      if (signal.aborted) return;
      onChange();
      if (rows) showState("on", "Live", `${plural(rows, "row")} since the page was opened`);
    });
  };
  const settle = async () => {
    await catchUp(data, keys, live, signal).catch(() => null);
    live = null;
    draw();
  };
  const onRow = (row) => {
    live?.push(row);
    if (!take(data, row)) return;
    rows += 1;
    draw();
  };
  const unfollow = follow(
    { table: data.table.name, keys },
    {
      onRow,
      onDelete: (row) => onRow({ ...row, [DELETED]: true }),
      onPing: (ping) => {
        const watermark = millis(ping?.watermark);
        if (!Number.isNaN(watermark)) mark.title = `Watermark: ${instant(watermark)} ${zone()}`;
      },
      onGap,
      onState: (state, problem) => {
        showState(state === "live" ? "on" : "off", { live: "Connected", waiting: "Reconnecting", off: "Not live" }[state], problem?.message);
        if (state === "live") settling ??= setTimeout(settle, SETTLED_MS);
      },
    },
  );
  signal.addEventListener("abort", () => {
    clearTimeout(settling);
    unfollow();
  });
}
