// Export of the data on screen: files to download, and commands for the same query.

import { address, apiKey, ask } from "./api.js";
import { h, replace, say } from "./dom.js";
import { failed } from "./states.js";
import { splitKey } from "./keys.js";

export const FORMATS = [
  ["spreadsheet", "CSV", "csv"],
  ["arrow", "Arrow", "arrows"],
  ["ndjson", "NDJSON", "ndjson"],
];

/** Quote a word for POSIX shells, if necessary. */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** `params` are those of /v1/query: table, key (list), from, to. */
export function takeAlong(params) {
  const urls = (format) => address("/v1/query", { ...params, format });
  const key = apiKey() ? `-H "Authorization: Bearer $FLUVIAL_KEY" ` : "";
  const curl = `curl ${key}${quoted(location.origin + urls("csv"))}`;
  const files = FORMATS.map(([format, name, ending]) => download(urls(format), name, `${params.table}.${ending}`));
  const query = queryLine(params);
  const copies = [
    ["curl", curl],
    ["fluvial query", query],
    ["Parquet export", `${query} --format parquet --output ${quoted(`${params.table}.parquet`)}`],
  ];
  return h(
    "footer",
    { class: "taken" },
    h("span", { class: "group" }, h("span", { class: "label" }, "Download all rows"), files),
    h(
      "span",
      { class: "group" },
      h("span", { class: "label" }, "Copy a command"),
      copies.map(([name, line]) => copyButton(name, line)),
    ),
  );
}

function queryLine({ table, key: keys, from, to, zone }) {
  // As an argument, a key that begins with a hyphen would be read as an option.
  const first = keys.slice(0, 1).flatMap(splitKey);
  const isPlain = !first.some((part) => part.startsWith("-"));
  const options = keys.slice(isPlain ? 1 : 0).map((key) => `--key=${key}`);
  return [
    "fluvial",
    "query",
    table,
    ...(isPlain ? first : []),
    ...options,
    ...(from ? ["--from", from, "--to", to] : []),
    ...(zone ? ["--zone", zone] : []),
  ]
    .map(quoted)
    .join(" ");
}

export function copyButton(name, line) {
  const onclick = async ({ currentTarget: button }) => {
    try {
      await navigator.clipboard.writeText(line);
      replace(button, "Copied");
      say(`Copied: ${line}`);
    } catch {
      // Some browsers only allow this on secure pages: show the selected text instead.
      const field = h("input", { readonly: true, value: line, class: "line", "aria-label": name });
      button.replaceWith(field);
      field.select();
    }
    setTimeout(() => replace(button, name), 1600);
  };
  return h("button", { type: "button", title: line, "data-line": line, onclick }, name);
}

/** A link or button; `json` is the body of a POST. A problem is shown at the end of its footer. */
export function download(url, name, filename, json) {
  // A plain link streams to disk. With an API key or a body, the page has to fetch the file.
  if (!apiKey() && !json) return h("a", { href: url, download: filename }, name);
  const onclick = async ({ currentTarget }) => {
    const footer = currentTarget.closest("footer");
    footer.querySelector(".failed")?.remove();
    try {
      save(await (await ask(url, { accept: "*/*", json })).blob(), filename);
    } catch (problem) {
      footer.append(failed(problem));
    }
  };
  return h("button", { type: "button", onclick }, name);
}

export function save(blob, filename) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: filename }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/** CSV for spreadsheets, like that of the API: a text that could be a formula begins with an apostrophe. */
export function spreadsheetCsv(rows) {
  const field = (value) => {
    if (value === null || value === undefined) return "";
    if (typeof value === "number" || typeof value === "boolean") return String(value);
    const text = typeof value === "string" ? value : JSON.stringify(value);
    // Where semicolons separate cells, spreadsheets also split quoted texts.
    const safe = text.replace(/(^|[;\t\r\n])([\s\0"]*)([=+\-@＝＋－＠])/g, "$1$2'$3").replace(/^[\t\r\0]/, "'$&");
    return `"${(/^[+-]?\d+([.,]\d+)?(e[+-]?\d+)?$/i.test(text) ? text : safe).replaceAll('"', '""')}"`;
  };
  return rows.map((row) => `${row.map(field).join(",")}\n`).join("");
}
