// Keys of series in URLs: parts joined by commas, with commas and percent signs in them percent-encoded.

import { NULL } from "./values.js";

const encodePart = (part) => part.replaceAll("%", "%25").replaceAll(",", "%2C");

export const joinKey = (parts) => parts.map(encodePart).join(",");

export const splitKey = (text) => text.split(",").map((part) => part.replaceAll(/%2c/gi, ",").replaceAll("%25", "%"));

const COLLATOR = new Intl.Collator("en", { numeric: true });
const NUMBER = /^-?\d+(\.\d+)?$/;

function compareParts(a, b) {
  // The collator knows neither signs nor fractions.
  const order = NUMBER.test(a) && NUMBER.test(b) ? a - b : NUMBER.test(b) - NUMBER.test(a);
  return order || COLLATOR.compare(a, b);
}

/** The order in which people expect keys: 2 before 10, and truck2 before truck10. */
export const compareKeys = (a, b) => a.reduce((order, part, i) => order || compareParts(part, b[i]), 0);

/** The key as shown to users. */
export const keyLabel = (parts) => (parts.length ? parts.map((part) => part || "(empty)").join(" · ") : "all rows");

/** One part of a key, as /v1/query names it. A text that looks like the name of null gets a backslash. */
export const keyPart = (value) => (value === null || value === undefined ? NULL : String(value).replace(/^\\*\(null\)$/, "\\$&"));

export const keyOfRow = (table, row) => table.key.map((name) => keyPart(row[name]));

const [KEYS_PER_REQUEST, CHARACTERS_PER_REQUEST] = [200, 6000];

/** Divide keys so that each request stays within the API's limits. */
export function batchesOf(keys) {
  const batches = [];
  let characters = Infinity;
  for (const key of keys) {
    const length = encodeURIComponent(key).length;
    if (characters + length > CHARACTERS_PER_REQUEST || batches.at(-1).length === KEYS_PER_REQUEST) {
      batches.push([]);
      characters = 0;
    }
    batches.at(-1).push(key);
    characters += length;
  }
  return batches;
}
