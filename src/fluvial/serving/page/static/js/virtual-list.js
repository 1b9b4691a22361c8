// A list of any length; only its visible rows are in the document.

import { h } from "./dom.js";

export const ROW_PX = 34;
const OVERSCAN = 6;

/**
 * `drawRow(item)` returns a row; `onNearEnd()` is called when the last rows become visible, `onKey(event, index)` for keys
 * other than navigation. Arrows, Page Up, Page Down, Home and End move the active row.
 */
export class VirtualList {
  constructor({ label, drawRow, onNearEnd, onKey }) {
    Object.assign(this, { drawRow, onNearEnd, onKey });
    this.items = [];
    this.drawn = new Map();
    this.active = 0;
    this.toEnd = false;
    this.rows = h("div", { class: "rows", role: "presentation" });
    this.element = h(
      "div",
      {
        class: "virtual",
        role: "listbox",
        tabindex: "0",
        "aria-label": label,
        "aria-multiselectable": "true",
        onscroll: () => this.schedule(),
        onkeydown: (event) => this.key(event),
      },
      this.rows,
    );
    this.resized = new ResizeObserver(() => this.schedule());
    this.resized.observe(this.element);
  }

  set(items) {
    this.items = items;
    this.active = Math.max(0, Math.min(this.active, items.length - 1));
    // Before scrolling, which is limited by the height.
    this.rows.style.height = `${items.length * ROW_PX}px`;
    if (this.toEnd) this.move(items.length);
    else this.draw();
  }

  get visibleItems() {
    return [...this.drawn.keys()];
  }

  /** Redraw all rows after a change of their appearance. */
  redraw() {
    this.drawn.clear();
    this.draw();
  }

  top() {
    this.element.scrollTop = 0;
    this.active = 0;
  }

  schedule() {
    this.frame ??= requestAnimationFrame(() => {
      this.frame = null;
      this.draw();
    });
  }

  draw() {
    const { scrollTop, clientHeight } = this.element;
    const first = Math.max(0, Math.floor(scrollTop / ROW_PX) - OVERSCAN);
    const last = Math.min(this.items.length, Math.ceil((scrollTop + clientHeight) / ROW_PX) + OVERSCAN);
    const before = this.drawn;
    this.drawn = new Map();
    for (let i = first; i < last; i += 1) this.drawn.set(this.items[i], before.get(this.items[i]) ?? this.drawRow(this.items[i]));
    // Remaining rows are not replaced: a replacement between press and release would lose the click.
    const kept = new Set(this.drawn.values());
    for (const row of [...this.rows.children]) if (!kept.has(row)) row.remove();
    let i = first;
    for (const row of this.drawn.values()) {
      row.id = `row-${i}`;
      row.style.transform = `translateY(${i * ROW_PX}px)`;
      row.setAttribute("aria-posinset", i + 1);
      row.setAttribute("aria-setsize", this.items.length);
      row.classList.toggle("active", i === this.active);
      if (row.parentNode !== this.rows) this.rows.append(row);
      i += 1;
    }
    if (this.active >= first && this.active < last) this.element.setAttribute("aria-activedescendant", `row-${this.active}`);
    else this.element.removeAttribute("aria-activedescendant");
    if (last >= this.items.length - OVERSCAN) this.onNearEnd();
  }

  move(to) {
    this.active = Math.max(0, Math.min(to, this.items.length - 1));
    const top = this.active * ROW_PX;
    const { scrollTop, clientHeight } = this.element;
    if (top < scrollTop) this.element.scrollTop = top;
    else if (top + ROW_PX > scrollTop + clientHeight) this.element.scrollTop = top + ROW_PX - clientHeight;
    this.draw();
  }

  key(event) {
    const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_PX) - 1);
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -this.active, End: this.items.length };
    if (event.key in steps && !event.altKey && !event.metaKey) {
      event.preventDefault();
      // More rows may follow: then stay at the end.
      this.toEnd = event.key === "End";
      this.move(this.active + steps[event.key]);
    } else this.onKey(event, this.active);
  }

  close() {
    this.resized.disconnect();
  }
}
