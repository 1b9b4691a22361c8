// Keeps a part of the page current: reads its data again and again, recovers from failures, and says when it is not current.

import { h, refresh, replace } from "./dom.js";
import { failed, waiting } from "./states.js";
import { SECOND, instant, zone } from "./time.js";

const PAUSE_MS = 2 * SECOND;
// A pause is a multiple of the last read's duration, so that an open page takes only a small share of the servers.
const AFTER_CHANGE = { factor: 5, longestMs: 30 * SECOND };
const WITHOUT_CHANGE = { factor: 25, longestMs: 10 * SECOND };
const LONGEST_RETRY_MS = 10 * SECOND;
// The page cannot vouch for its data while a read takes longer.
const OVERDUE_MS = 15 * SECOND;
// After these responses, the data on screen must not be shown any longer.
const REFUSALS = new Set([400, 401, 403, 404]);

const timeText = (ms) => `${instant(ms - (ms % SECOND))} ${zone()}`;

export class Follower {
  /** Says whether the data are live, or of which time they are. */
  mark = h("span", { class: "live" });
  /** Says why they are not current. */
  notice = h("p", { class: "outdated", role: "alert", hidden: true });

  #body;
  #subject;
  #reading = new AbortController();
  #timer;
  #shownJson = null;
  #readAt = null;
  #failures = 0;
  #shownFailure = null;

  /** `body` is the element that has the data. It looks stale while they are not current. */
  constructor(body = h("div")) {
    this.#body = body;
  }

  /**
   * Follow other data.
   * @param {object} subject
   * @param {(signal: AbortSignal) => Promise<any>} subject.read
   * @param {(data: any) => void} subject.show called at first, and then whenever the JSON of the data has changed
   * @param {string} [subject.loading] shown during the first read
   * @param {number} [subject.pauseMs] the shortest pause between two reads
   * @param {(data: any) => boolean} [subject.repeats] false makes the data a snapshot, which only a click reads again
   * @param {(data: any) => number} [subject.timeOf] when the data were read, if they can come from a cache
   * @param {(problem: Error) => boolean} [subject.retries] false if reading again would fail again
   * @param {(problem: Error) => void} [subject.fail] shows a problem in place of the data
   */
  follow(subject) {
    this.clear();
    this.#subject = subject;
    this.readNow();
  }

  /** End the current read, and start no other. */
  stop() {
    this.#reading.abort();
    clearTimeout(this.#timer);
  }

  /** Like `stop`, for a body that gets other content. */
  clear() {
    this.stop();
    this.#shownJson = this.#readAt = this.#shownFailure = null;
    this.#failures = 0;
    this.#showState("", null);
  }

  async readNow() {
    this.stop();
    this.#reading = new AbortController();
    const { signal } = this.#reading;
    const { read, loading } = this.#subject;
    const began = Date.now();
    const isFirst = this.#readAt === null && this.#failures === 0;
    const endWaiting = isFirst && loading ? waiting(this.#body, loading) : () => {};
    signal.addEventListener("abort", endWaiting);
    if (this.#readAt !== null) this.#timer = setTimeout(() => this.#showStale("The API is slow to respond."), OVERDUE_MS);
    try {
      const data = await read(signal);
      if (!signal.aborted) this.#succeed(data, began, signal);
    } catch (problem) {
      if (!signal.aborted) this.#fail(problem);
    }
  }

  #succeed(data, began, signal) {
    const { show, repeats = () => true, timeOf = () => began, pauseMs = PAUSE_MS } = this.#subject;
    const elapsed = Date.now() - began;
    const json = JSON.stringify(data);
    const hasChanged = json !== this.#shownJson;
    if (hasChanged) show(data);
    // Showing the data can change the address, and with it the subject.
    if (signal.aborted) return;
    this.stop();
    this.#shownJson = json;
    this.#readAt = timeOf(data);
    this.#failures = 0;
    this.#shownFailure = null;
    if (!repeats(data)) {
      const onclick = () => {
        this.#body.classList.add("busy");
        this.readNow();
      };
      const again = h("button", { type: "button", onclick }, "Read again");
      this.#showState("snapshot", [`As of ${timeText(this.#readAt)}`, again]);
      return;
    }
    this.#showState("on", "Live");
    const pauses = hasChanged ? [AFTER_CHANGE] : [AFTER_CHANGE, WITHOUT_CHANGE];
    this.#readAfter(Math.max(pauseMs, ...pauses.map(({ factor, longestMs }) => Math.min(longestMs, factor * elapsed))));
  }

  #fail(problem) {
    const { fail, retries = () => true } = this.#subject;
    this.stop();
    // Without a valid key, the page asks for one.
    const willRetry = problem.status !== 401 && retries(problem);
    this.#shownJson = null;
    if (this.#readAt !== null && willRetry && !REFUSALS.has(problem.status) && problem.title !== undefined) {
      const detail = problem.detail ? `: ${problem.detail.replace(/\.$/, "")}` : "";
      this.#showStale(`${problem.title}${detail}. The page keeps trying.`);
    } else if (this.#shownFailure !== problem.message) {
      this.#readAt = null;
      this.#shownFailure = problem.message;
      this.#showState("off", willRetry ? "Trying again" : null);
      if (fail && problem.status !== 401) fail(problem);
      else
        replace(
          this.#body,
          failed(problem, () => this.readNow()),
        );
    }
    if (willRetry) this.#readAfter(Math.min(LONGEST_RETRY_MS, SECOND * 2 ** this.#failures));
    this.#failures += 1;
  }

  /** A page in the background sends no requests. */
  #readAfter(ms) {
    this.#reading = new AbortController();
    const resume = () => {
      if (Date.now() - (this.#readAt ?? Infinity) > OVERDUE_MS) this.#showStale("The page was in the background.");
      this.readNow();
    };
    const waitUntilVisible = () => document.addEventListener("visibilitychange", resume, { signal: this.#reading.signal });
    this.#timer = setTimeout(() => (document.hidden ? waitUntilVisible() : this.readNow()), ms);
  }

  #showStale(reason) {
    const since = `Not current since ${timeText(this.#readAt)}`;
    this.#showState("stale", "Not current", `${since}. ${reason}`);
    this.mark.title = since;
  }

  #showState(kind, markText, noticeText = null) {
    this.mark.className = `live ${kind}`;
    this.mark.title = "";
    refresh(this.mark, markText);
    refresh(this.notice, noticeText);
    this.notice.hidden = !noticeText;
    this.#body.classList.remove("busy");
    this.#body.classList.toggle("stale", kind === "stale");
  }
}
