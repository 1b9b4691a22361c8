// The devices of a fleet as a table with pages.

import { cell, columnHead, dataTable, sortingHead } from "../cells.js";
import { h } from "../dom.js";
import { integer } from "../format.js";
import { keyLabel } from "../keys.js";
import { changed, link } from "../router.js";
import { quoteName } from "../sql/words.js";
import { empty } from "../states.js";
import { duration, instant, spanLabel, zone } from "../time.js";
import { rowCell } from "./view-rows.js";

export const PAGE = 50;
// The name by which devices are sorted by their time. No column can have it.
export const SEEN = ":seen";

/** `view` is the tab, with its fleet and what the address selects of it. `shown` are the devices of the page. */
export const drawDevices = (view, shown, { page, pages, silence }) => [
  drawNotes(view),
  shown.length ? [drawTable(view, shown), drawPager(view, page, pages, silence)] : drawNothing(view),
];

function drawNotes({ fleet, isStale }) {
  const { table, devices, isComplete, newest } = fleet;
  const statement = `FROM ${quoteName(table.name)} ORDER BY ${quoteName(table.time)} LIMIT 100`;
  return h(
    "div",
    {},
    isComplete
      ? null
      : h(
          "p",
          { class: "verdict warn" },
          `Only the first ${integer(devices.length)} series were read. Enter the beginning of a key to read others, or `,
          h("a", { href: link("sql", { sql: statement }) }, "use SQL"),
          ".",
        ),
    isStale
      ? h("p", { class: "verdict warn" }, `Nothing has arrived from any device for ${duration(Date.now() - newest)}.`)
      : null,
  );
}

function drawTable({ fleet, fields, columns, sort, isDescending, isSilent, isStale }, shown) {
  const { table, history, trends, newest } = fleet;
  const head = (name, text, type) =>
    sortingHead({ name, text, type }, { column: sort, isDescending: isDescending }, (order) =>
      changed({ sort: order, page: null }),
    );
  const heads = [
    fields.map((name) => head(name, name)),
    columns.map(({ name, type }) => head(name, name, type)),
    head(SEEN, `${table.step_ms ? "Newest window until" : "Latest event"} (${zone()})`),
    trends ? columnHead(trends.title()) : null,
  ];
  const rows = shown.map((device) => {
    const { key, joined, row, seen } = device;
    const behind = duration(newest - seen);
    const chart = link("views", { table: (history ?? table).name, key: joined });
    return h(
      "tr",
      { class: isSilent(device) ? "silent" : null },
      key.map((part, i) =>
        i ? cell(row[table.key[i]]) : h("th", { scope: "row", class: "text" }, h("a", { href: chart }, keyLabel([part]))),
      ),
      columns.map((column) => rowCell(row, column)),
      h(
        "td",
        { class: "time" },
        instant(seen - (seen % 1000)),
        isSilent(device) ? h("span", { class: "tag bad" }, isStale ? `stopped ${behind} earlier` : `silent for ${behind}`) : null,
      ),
      trends ? h("td", { class: "trend" }, trends.draw(joined)) : null,
    );
  });
  return dataTable("fleet", "Devices", heads, rows);
}

function drawPager({ listed, isStale }, page, pages, silence) {
  const step = (to, text) => (to >= 1 && to <= pages ? h("a", { href: changed({ page: to }) }, text) : null);
  const range = `${integer((page - 1) * PAGE + 1)}–${integer(Math.min(page * PAGE, listed.length))} of ${integer(listed.length)}`;
  return h(
    "p",
    { class: "facts" },
    pages > 1 ? [h("span", {}, range), step(page - 1, "‹ Previous"), step(page + 1, "Next ›")] : null,
    h(
      "span",
      {},
      `A series ${isStale ? "has stopped earlier" : "is silent"} if it is more than ${spanLabel(silence.text)} behind the newest one`,
    ),
  );
}

function drawNothing({ fleet, params, isStale }) {
  const { table, devices, prefix } = fleet;
  if (!devices.length && !prefix)
    return empty(
      "No devices yet",
      `The devices of ${table.name} appear here as soon as events arrive, while this runs:`,
      h("code", {}, "fluvial run"),
    );
  const noneSilent = isStale ? "No device stopped earlier" : "No silent devices";
  return empty(
    params.has("only") ? noneSilent : "No such device",
    "No series matches.",
    h("a", { class: "button", href: changed({ find: null, only: null }) }, "Show all"),
  );
}
