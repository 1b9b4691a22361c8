// Selection of series: searched by prefix on the server and loaded page by page, so that there can be any number.

import { getJson } from "./api.js";
import { h, replace, say } from "./dom.js";
import { integer } from "./format.js";
import { compareKeys, joinKey, keyLabel } from "./keys.js";
import { failed } from "./states.js";
import { VirtualList } from "./virtual-list.js";

const PAGE = 1000;
// After this number, the user has to enter a longer prefix.
const MOST = 50_000;
const TYPING_MS = 150;

/** Calls `onPick(keys)` with the selected joined keys, at most `most`. */
export class Picker {
  constructor({ table, label, noun, singular = noun, most, onPick }) {
    Object.assign(this, { table, noun, singular, most, onPick });
    this.chosen = [];
    this.colours = new Map();
    this.items = [];
    this.list = new VirtualList({
      label,
      drawRow: (item) => this.row(item),
      onNearEnd: () => this.more(),
      onKey: (event, index) => this.key(event, index),
    });
    this.count = h("p", { class: "count", role: "status" });
    this.search = h("input", {
      type: "search",
      placeholder: `Find ${label}`,
      "aria-label": `${label}: find by prefix`,
      spellcheck: "false",
      autocomplete: "off",
      oninput: () => {
        clearTimeout(this.typing);
        this.typing = setTimeout(() => this.load(), TYPING_MS);
      },
      onkeydown: (event) => {
        if (event.key === "ArrowDown") {
          event.preventDefault();
          this.list.element.focus();
        } else if (event.key === "Enter") this.enter();
      },
    });
    this.element = h("section", { class: "picker", "aria-label": label }, this.search, this.count, this.list.element);
    this.load();
  }

  load() {
    clearTimeout(this.typing);
    this.loading?.abort();
    this.loading = new AbortController();
    this.prefix = this.search.value.trim();
    this.loaded = this.begin();
  }

  async begin() {
    this.items = [];
    this.next = "";
    this.busy = false;
    this.list.top();
    this.list.element.replaceChildren(this.list.rows);
    await this.more();
  }

  /** The first listed series, or null. Throws the error if loading failed. */
  async first() {
    for (let seen = null; seen !== this.loaded; await seen) seen = this.loaded;
    if (this.problem) throw this.problem;
    return this.items[0] ?? null;
  }

  /** Select the first match of the current text, also if its results are still loading. */
  async enter() {
    if (this.search.value.trim() !== this.prefix) this.load();
    const { prefix } = this;
    await this.loaded;
    if (prefix === this.prefix && this.items.length) this.only(this.items[this.list.active]);
  }

  async more() {
    if (this.busy || this.next === null || this.items.length >= MOST) return;
    this.busy = true;
    this.problem = null;
    const { signal } = this.loading;
    try {
      const params = { table: this.table, prefix: this.prefix, limit: PAGE, cursor: this.next };
      const { series, next } = await getJson("/v1/series", params, signal);
      if (signal.aborted) return;
      // Only within a page, so that the list does not move while it is scrolled.
      series.sort((a, b) => compareKeys(a.key, b.key));
      this.items = this.items.concat(series.map((one) => ({ ...one, joined: joinKey(one.key) })));
      this.next = next;
      this.busy = false;
      this.show();
    } catch (problem) {
      if (signal.aborted) return;
      this.next = null;
      this.busy = false;
      this.problem = problem;
      replace(this.count);
      replace(this.list.element, failed(problem, () => this.load()));
    }
  }

  show() {
    const more = this.next ? "+" : "";
    const found = `${integer(this.items.length)}${more} ${this.items.length === 1 ? this.singular : this.noun}`;
    replace(this.count, this.items.length ? found : `No ${this.noun} ${this.prefix ? "with this prefix" : "yet"}`);
    if (this.items.length >= MOST && this.next) replace(this.count, `${found}; enter a longer prefix to see others`);
    this.list.set(this.items);
  }

  row(item) {
    const chosen = this.chosen.includes(item.joined);
    const mark = h("span", { class: "mark", "aria-hidden": "true", title: chosen ? "Remove from the chart" : "Add to the chart" });
    if (chosen) mark.style.backgroundColor = mark.style.borderColor = this.colours.get(item.joined) ?? "";
    return h(
      "div",
      {
        class: "row",
        role: "option",
        "aria-selected": String(chosen),
        onclick: (event) => {
          this.list.active = this.items.indexOf(item);
          const add = event.target === mark || event.ctrlKey || event.metaKey || event.shiftKey;
          if (add) this.toggle(item);
          else this.only(item);
        },
      },
      mark,
      h("span", { class: "name", title: keyLabel(item.key) }, keyLabel(item.key.slice(0, 1))),
      h("span", { class: "rest" }, item.key.slice(1).join(" · ")),
    );
  }

  key(event, index) {
    const item = this.items[index];
    if (!item) return;
    if (event.key === "Enter") this.only(item);
    else if (event.key === " ") {
      event.preventDefault();
      this.toggle(item);
    }
  }

  only(item) {
    say(`${keyLabel(item.key)} shown`);
    this.element.dispatchEvent(new Event("picked", { bubbles: true }));
    this.onPick([item.joined]);
  }

  toggle(item) {
    const has = this.chosen.includes(item.joined);
    if (!has && this.chosen.length >= this.most) {
      const full = `At most ${this.most} ${this.noun} at a time: remove one first`;
      say(full);
      replace(this.count, full);
      return;
    }
    this.onPick(has ? this.chosen.filter((key) => key !== item.joined) : [...this.chosen, item.joined]);
  }

  /** Mark the shown series; `colours` by joined key. */
  mark(chosen, colours) {
    this.chosen = chosen;
    this.colours = colours;
    this.list.redraw();
  }

  close() {
    this.loading?.abort();
    clearTimeout(this.typing);
    this.list.close();
  }
}
