// Live rows by server-sent events, read with fetch, because EventSource cannot send an API key.

import { Problem, address, ask } from "./api.js";

const FIRST_WAIT_MS = 1_000;
const LONGEST_WAIT_MS = 30_000;

/** Split received text into complete events; `rest` is the incomplete remainder. */
export function parseEvents(text) {
  const blocks = text.replaceAll("\r\n", "\n").split("\n\n");
  const rest = blocks.pop();
  const events = [];
  for (const block of blocks) {
    const event = { event: "message", data: "", id: null };
    const data = [];
    for (const line of block.split("\n")) {
      const colon = line.indexOf(":");
      if (colon === 0) continue;
      const field = colon < 0 ? line : line.slice(0, colon);
      const value = colon < 0 ? "" : line.slice(colon + 1).replace(/^ /, "");
      if (field === "data") data.push(value);
      else if (field === "event" || field === "id") event[field] = value;
    }
    if (data.length === 0) continue;
    event.data = data.join("\n");
    events.push(event);
  }
  return { events, rest };
}

/**
 * Subscribe to some keys of a table; returns a function that unsubscribes. Calls `onRow(row)`, `onDelete(row)`,
 * `onGap()` when rows were missed, and `onState("live" | "waiting" | "off", problem?)`. A lost connection resumes at the
 * last event.
 */
export function follow({ table, keys }, { onRow, onDelete, onGap, onState }) {
  const stopping = new AbortController();
  let lastId = null;
  let wait = FIRST_WAIT_MS;

  async function read() {
    const headers = lastId ? { "Last-Event-ID": lastId } : {};
    const response = await ask(address("/v1/live", { table, key: keys }), { accept: "text/event-stream", signal: stopping.signal, headers });
    onState("live");
    wait = FIRST_WAIT_MS;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      const { events, rest } = parseEvents(text + value);
      text = rest;
      for (const { event, data, id } of events) {
        if (id) lastId = id;
        if (event === "row") onRow(JSON.parse(data));
        else if (event === "delete") onDelete(JSON.parse(data));
        else if (event === "gap") onGap();
        else if (event === "revoked") throw new Problem(401, "The API key is no longer valid", JSON.parse(data).reason);
      }
    }
  }

  async function run() {
    while (!stopping.signal.aborted) {
      try {
        await read();
      } catch (problem) {
        if (stopping.signal.aborted) return;
        // Retrying does not help after a client error.
        if (problem.status >= 400 && problem.status < 500 && problem.status !== 429) {
          if (problem.status === 401) document.dispatchEvent(new Event("fluvial-key-wanted"));
          onState("off", problem);
          return;
        }
      }
      if (stopping.signal.aborted) return;
      onState("waiting");
      await new Promise((resolve) => setTimeout(resolve, wait * (0.5 + Math.random() / 2)));
      wait = Math.min(LONGEST_WAIT_MS, wait * 2);
    }
  }

  run();
  return () => stopping.abort();
}
