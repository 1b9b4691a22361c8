// The keys of a view, or those that a search finds, loaded page by page.

import { getJson } from "./api.js";
import { compareKeys, joinKey } from "./keys.js";

const PAGE = 1000;

/** The texts that a key must contain. Commas and the dots of a key's label separate them. */
const termsOf = (search) =>
  search
    .toLowerCase()
    .split(/[,·]/)
    .map((term) => term.trim())
    .filter(Boolean);

/** The items whose keys match a search, as `contains` of /v1/series defines it. A key that has exactly this name comes first. */
export function filterKeys(items, search) {
  const terms = termsOf(search);
  if (!terms.length) return items;
  const matches = items.filter(({ key }) => terms.every((term) => key.join(" ").toLowerCase().includes(term)));
  const isExact = ({ key }) => termsOf(key.join(",")).join() === terms.join();
  return matches.sort((a, b) => isExact(b) - isExact(a));
}

export async function hasRows(table, joined, signal) {
  const { rows } = await getJson(
    "/v1/query",
    { table: table.name, key: joined, order: table.time ? "newest" : null, limit: 1 },
    signal,
  );
  return rows.length > 0;
}

export class KeyList {
  /** Each is {key, joined}, with the hours of /v1/series. */
  items = [];
  #requests;
  #known = new Set();

  constructor(table, search) {
    // An index finds the keys that begin with the text at once. The others take a scan.
    const filters = search ? [{ prefix: joinKey([search]) }, { contains: termsOf(search).join() }] : [{}];
    this.#requests = filters.map((filter) => ({ table: table.name, ...filter, limit: PAGE }));
  }

  get isComplete() {
    return this.#requests.length === 0;
  }

  toJSON() {
    return [this.items.map(({ joined }) => joined), this.isComplete];
  }

  async loadPage(signal) {
    const [request, ...later] = this.#requests;
    const { series, next } = await getJson("/v1/series", request, signal);
    const items = series.map((one) => ({ ...one, joined: joinKey(one.key) })).filter(({ joined }) => !this.#known.has(joined));
    // Only within a page, so that the list does not move while it is scrolled.
    items.sort((a, b) => compareKeys(a.key, b.key));
    for (const { joined } of items) this.#known.add(joined);
    this.items = this.items.concat(items);
    this.#requests = next ? [{ ...request, cursor: next }, ...later] : later;
    return this;
  }
}
