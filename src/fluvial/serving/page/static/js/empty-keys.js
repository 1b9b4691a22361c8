// Finds the listed keys that have no rows. The catalogue of series keeps a key after its rows were deleted or have expired.

import { Follower } from "./follower.js";
import { hasRows } from "./key-list.js";

const RECHECK_MS = 30_000;
const KEYS_PER_CHECK = 50;

export class EmptyKeys {
  #follower = new Follower();
  #empty = new Set();
  #checkedAt = new Map();

  /** A check costs a read for each key. So only the joined keys of `listVisible()` are checked, and those that were empty. */
  constructor(table, listVisible, onChange) {
    const read = async (signal) => {
      const age = (joined) => Date.now() - (this.#checkedAt.get(joined) ?? 0);
      const due = [...listVisible(), ...this.#empty].filter((joined) => age(joined) > RECHECK_MS);
      for (const joined of due.sort((a, b) => age(b) - age(a)).slice(0, KEYS_PER_CHECK)) {
        this.#checkedAt.set(joined, Date.now());
        if (await hasRows(table, joined, signal)) this.#empty.delete(joined);
        else this.#empty.add(joined);
      }
      return [...this.#empty];
    };
    this.#follower.follow({ read, show: onChange, fail: () => {} });
  }

  has(joined) {
    return this.#empty.has(joined);
  }

  close() {
    this.#follower.stop();
  }
}
