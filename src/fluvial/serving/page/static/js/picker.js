// The selection of keys. A short list follows the view, and is searched in the page. A long one is searched on the server.

import { h, refresh, say } from "./dom.js";
import { EmptyKeys } from "./empty-keys.js";
import { Follower } from "./follower.js";
import { integer, plural } from "./format.js";
import { KeyList, filterKeys, hasRows } from "./key-list.js";
import { joinKey, keyLabel } from "./keys.js";
import { draftOf, keepDraft } from "./router.js";
import { VirtualList } from "./virtual-list.js";

// Beyond this number, the user has to search.
const MOST_LOADED = 50_000;
// A search asks before it sends further requests, each of which can examine 50,000 keys.
const SEARCH_REQUESTS = 4;
const ENOUGH_MATCHES = 1000;
const TYPING_MS = 150;

/** Calls `onPick(keys)` with the selected joined keys, at most `most`. */
export class Picker {
  chosen = [];
  colours = new Map();
  matches = [];
  /** Whether the first page has all keys of the view. */
  isShort = false;
  /** Whether the keys are in the catalogue. Otherwise a search can read the whole view, so only the user starts it. */
  isCatalogued = false;

  constructor({ table, most, onPick }) {
    Object.assign(this, { table, most, onPick });
    const label = table.key.join(" · ");
    this.list = new VirtualList({
      label,
      drawRow: (item) => this.drawRow(item),
      onNearEnd: () => this.loadMore(),
      onKey: (event, index) => this.onListKey(event, this.matches[index]),
    });
    this.count = h("p", { class: "count", role: "status" });
    this.search = h("input", {
      type: "search",
      value: draftOf("keys", table.name) ?? "",
      placeholder: `Find ${label}`,
      "aria-label": `Find ${label}`,
      spellcheck: "false",
      autocomplete: "off",
      oninput: () => this.onTyping(),
      onkeydown: (event) => this.onSearchKey(event),
    });
    this.element = h("section", { class: "picker", "aria-label": label }, this.search, this.count, this.list.element);
    this.follower = new Follower(this.list.element);
    const listVisible = () => (this.isCatalogued ? this.list.visibleItems.map(({ joined }) => joined) : []);
    this.emptyKeys = new EmptyKeys(table, listVisible, () => this.show());
    this.load("");
  }

  get text() {
    return this.search.value.trim();
  }

  /** Whether the list is that of the typed text, although it may have further pages. */
  get isSearched() {
    return this.isShort || this.text === this.searched;
  }

  onTyping() {
    keepDraft("keys", this.table.name, this.search.value);
    clearTimeout(this.typing);
    if (this.isCatalogued && !this.isShort) this.typing = setTimeout(() => this.load(this.text), TYPING_MS);
    else if (!this.text.startsWith(this.searched)) this.load("");
    this.list.top();
    this.show();
  }

  load(search) {
    clearTimeout(this.typing);
    this.paging?.abort();
    Object.assign(this, {
      searched: search,
      keys: null,
      paging: null,
      hasFailed: false,
      requestsLeft: search ? SEARCH_REQUESTS : Infinity,
    });
    this.follower.follow({
      read: (signal) => new KeyList(this.table, search).loadPage(signal),
      repeats: (keys) => keys.isComplete,
      show: (keys) => this.useKeys(keys),
      fail: () => this.showFailure(),
    });
    this.show();
  }

  useKeys(keys) {
    Object.assign(this, { keys, hasFailed: false });
    this.isShort = !this.searched && keys.isComplete;
    // Only the catalogue has hours.
    this.isCatalogued ||= keys.items.some((item) => item.last_seen);
    const isAsked = this.isCatalogued || this.entered === this.text;
    if (isAsked && !this.isSearched) this.load(this.text);
    else this.show();
  }

  async loadMore() {
    const { keys } = this;
    if (!keys || keys.isComplete || this.paging || !this.isSearched || !this.requestsLeft || keys.items.length >= MOST_LOADED)
      return;
    const { signal } = (this.paging = new AbortController());
    const hasLoaded = await keys.loadPage(signal).then(
      () => true,
      () => false,
    );
    if (signal.aborted) return;
    Object.assign(this, { paging: null, requestsLeft: hasLoaded ? this.requestsLeft - 1 : 0 });
    this.show();
  }

  showFailure() {
    this.hasFailed = true;
    this.show();
  }

  show() {
    this.matches = filterKeys(this.keys?.items.filter(({ joined }) => !this.emptyKeys.has(joined)) ?? [], this.text);
    refresh(this.count, this.describeMatches());
    this.list.set(this.matches);
    if (this.searched && this.matches.length < ENOUGH_MATCHES) this.loadMore();
    const hasResult = this.isSearched && (this.matches.length > 0 || this.keys?.isComplete);
    if (!hasResult || this.entered !== this.text) return;
    this.entered = null;
    if (this.matches.length) this.pickOnly(this.matches[this.list.active]);
  }

  describeMatches() {
    const { keys, matches } = this;
    const button = (text, onclick) => h("button", { type: "button", onclick }, text);
    if (this.hasFailed) return "The keys cannot be read. Trying again…";
    if (!keys) return this.searched ? "Searching…" : "Loading…";
    if (!this.isSearched && !keys.isComplete) {
      if (this.isCatalogued) return "Searching…";
      return [
        `${integer(matches.length)} of ${plural(keys.items.length, "loaded key")}`,
        button("Search all", () => this.load(this.text)),
      ];
    }
    if (keys.isComplete)
      return matches.length ? plural(matches.length, "key") : this.text ? "No key has this text" : "No keys yet";
    const count = `${integer(matches.length)}+ keys`;
    if (keys.items.length >= MOST_LOADED) return `${count}; search to see others`;
    const resume = () => {
      this.requestsLeft = this.searched ? SEARCH_REQUESTS : Infinity;
      this.show();
    };
    return this.requestsLeft ? count : [count, button("Look further", resume)];
  }

  onSearchKey(event) {
    if (event.key === "Enter") this.enter();
    else if (event.key === "ArrowDown") {
      event.preventDefault();
      this.list.element.focus();
    }
  }

  /** Select the key that was entered, or else its first match as soon as there is one. */
  async enter() {
    const { text, table } = this;
    const key = table.key.length === 1 ? [text] : text.split(/[,·]/).map((part) => part.trim());
    // Unlike a search, this reads one partition. The API refuses a text that is no value of its column.
    const isKey =
      !this.isShort && text && key.length === table.key.length && (await hasRows(table, joinKey(key)).catch(() => false));
    if (text !== this.text || !this.element.isConnected) return;
    this.entered = isKey ? null : text;
    if (isKey) this.pickOnly({ key, joined: joinKey(key) });
    else if (this.isSearched) this.show();
    else this.load(text);
  }

  drawRow(item) {
    const isChosen = this.chosen.includes(item.joined);
    const mark = h("span", {
      class: "mark",
      "aria-hidden": "true",
      title: isChosen ? "Remove from the chart" : "Add to the chart",
    });
    if (isChosen) mark.style.backgroundColor = mark.style.borderColor = this.colours.get(item.joined) ?? "";
    const onclick = (event) => {
      this.list.active = this.matches.indexOf(item);
      if (event.target === mark || event.ctrlKey || event.metaKey || event.shiftKey) this.toggle(item);
      else this.pickOnly(item);
    };
    return h(
      "div",
      { class: "row", role: "option", "aria-selected": String(isChosen), onclick },
      mark,
      h("span", { class: "name", title: keyLabel(item.key) }, keyLabel(item.key.slice(0, 1))),
      h("span", { class: "rest" }, item.key.length > 1 ? keyLabel(item.key.slice(1)) : null),
    );
  }

  onListKey(event, item) {
    if (item && event.key === "Enter") this.pickOnly(item);
    else if (item && event.key === " ") {
      event.preventDefault();
      this.toggle(item);
    }
  }

  pickOnly(item) {
    say(`${keyLabel(item.key)} shown`);
    this.element.dispatchEvent(new Event("picked", { bubbles: true }));
    this.onPick([item.joined]);
  }

  toggle({ joined }) {
    if (this.chosen.includes(joined)) this.onPick(this.chosen.filter((key) => key !== joined));
    else if (this.chosen.length < this.most) this.onPick([...this.chosen, joined]);
    else refresh(this.count, `At most ${this.most} keys at a time: remove one first`);
  }

  /** Mark the shown keys; `colours` by joined key. */
  mark(chosen, colours) {
    if (JSON.stringify(chosen) === JSON.stringify(this.chosen)) return;
    Object.assign(this, { chosen, colours });
    this.list.redraw();
  }

  close() {
    this.follower.stop();
    this.emptyKeys.close();
    this.paging?.abort();
    clearTimeout(this.typing);
    this.list.close();
  }
}
