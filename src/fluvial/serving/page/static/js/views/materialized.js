// A materialized view: its SELECT, plan and lag, and its rows with a chart. A large one has an overview until a key is chosen.

import { getJson } from "../api.js";
import { seriesColours } from "../colours.js";
import { entitle, h, refresh, replace } from "../dom.js";
import { drawer } from "../drawer.js";
import { copyButton, takeAlong } from "../export.js";
import { Follower } from "../follower.js";
import { joinKey } from "../keys.js";
import { Picker } from "../picker.js";
import { rangeBar, rangeOf } from "../range.js";
import { MOST_ROWS, spansOf } from "../resolution.js";
import { changed, go, link, note, settle } from "../router.js";
import { empty, loading } from "../states.js";
import { declaration, tableNamed, tables } from "../tables.js";
import { followZone } from "../zone-choice.js";
import { columnChoices, resolutionChoice, splitChoice, tableChoice } from "./choices.js";
import { statusTags, tag } from "./graph-node.js";
import { overviewRange } from "./overview-range.js";
import { Overview } from "./overview.js";
import { definitionOf, lineageOf, stepList } from "./view-plan.js";
import { ViewResult } from "./view-result.js";
import { numbersOf, queryOf } from "./view-rows.js";
import { readSelection } from "./view-selection.js";
import { chosenOrder, rankingStatement, selectionStatement } from "./view-statements.js";

export const title = "Views";
export const isOffered = () => true;
export const mount = (root) => new MaterializedView(root);

const MOST_KEYS = 8;
// A view with more keys, or with more rows than are read of one key, is large.
const MOST_LISTED_KEYS = 1000;
const LAG_PAUSE_MS = 5000;

/** Whether the first rows of a view are the ones to show: it has no keys, and these are its newest or its highest ranks. */
const hasMeaningfulStart = (table) => !table.key.length && Boolean(table.time || table.order.length);

class MaterializedView {
  constructor(root) {
    this.choice = h("div", { class: "viewchoice" });
    this.side = h("div", { class: "side" }, this.choice);
    this.head = h("header", { class: "viewhead" }, h("h1", {}, title));
    this.body = h("div", { class: "viewbody" });
    this.toolbar = h("div", { class: "toolbar" });
    this.foot = h("div");
    this.lag = h("span", { class: "tags" });
    this.follower = new Follower(this.body);
    this.lagFollower = new Follower();
    this.result = new ViewResult();
    this.overview = new Overview();
    const pane = h("div", { class: "pane" }, this.head, this.follower.notice, this.body);
    replace(root, h("div", { class: "split" }, drawer("Choose view and keys", this.side), pane));
  }

  update(params) {
    this.params = params;
    this.size = null;
    this.overview.stop();
    this.follower.follow({ loading: "Loading rows", read: (signal) => this.read(signal), show: (data) => this.show(data) });
  }

  /** @returns {{table, series, keys, selection}} A view that needs an overview has no `selection`. */
  async read(signal) {
    const { params } = this;
    const table = await this.readTable(signal);
    if (!table || !params.has("table")) return { table };
    const readRowsOf = async (keys) => ({ table, keys, selection: await readSelection(table, this.known, params, keys, signal) });
    const chosen = [...new Set(params.getAll("key"))];
    if (chosen.length > MOST_KEYS) note(`The page shows the first ${MOST_KEYS} of the ${chosen.length} keys in its address.`);
    if (chosen.length && !table.key.length) note(`The page ignores the key in its address: ${table.name} has no keys.`);
    else if (chosen.length) return readRowsOf(chosen.slice(0, MOST_KEYS));

    const listing = { table: table.name, limit: MOST_LISTED_KEYS };
    const { series, next } = table.key.length ? await getJson("/v1/series", listing, signal) : { series: [] };
    const size = next ? "large" : (this.size ?? (await this.probe(table, signal)));
    signal.throwIfAborted();
    this.size = size;
    if (size === "small") {
      const data = await readRowsOf([]);
      if (hasMeaningfulStart(table) || !data.selection.answers[0].next) return data;
      this.size = "large";
    }
    if (this.size === "large" || series.length > MOST_KEYS) return { table, series };
    return series.length ? readRowsOf(series.map(({ key }) => joinKey(key))) : { table, keys: [] };
  }

  /** The frame of the view is shown at once, so that the user can choose another one if its rows cannot be read. */
  async readTable(signal) {
    const name = this.params.get("table");
    const lookUp = name === null ? Promise.resolve() : tableNamed(name);
    const table = await lookUp.catch(() => null);
    const [known, { graph }] = await Promise.all([tables(), declaration()]);
    signal.throwIfAborted();
    this.known = known;
    refresh(this.choice, tableChoice(known, table));
    this.showFrame(table, graph);
    return (await lookUp) ?? [...known.values()].find(({ isDeclared }) => isDeclared);
  }

  /** Whether the view is "small", "large", or can only be read "by key". Asking for the newest rows would read all of them. */
  async probe(table, signal) {
    // Another resolution of a small view can be large, or need keys.
    if (table.needs_key || (table.key.length && table.resolutions.length > 1)) return "by key";
    if (hasMeaningfulStart(table)) return "small";
    try {
      const range = table.time ? rangeOf(this.params) : {};
      const { next } = await getJson("/v1/query", { ...queryOf(table, [], range), limit: MOST_ROWS }, signal);
      return next ? "large" : "small";
    } catch (problem) {
      // An API key with a prefix cannot read a whole view.
      if (table.key.length && problem.status === 403) return "by key";
      throw problem;
    }
  }

  showFrame(table, graph) {
    const node = graph?.find(({ kind, name }) => kind === "view" && name === table?.name);
    const lineage = node ? lineageOf(node, graph) : null;
    const frame = JSON.stringify([table, node, lineage?.textContent]);
    if (frame === this.frame) return;
    this.frame = frame;
    // Rows must never stand below the name of another view.
    if (this.name && this.name !== table?.name) replace(this.body, loading("Loading rows"));
    this.name = table?.name;
    this.size = null;
    this.picker?.close();
    this.picker = table?.key.length ? new Picker({ table, most: MOST_KEYS, onPick: (key) => go(changed({ key })) }) : null;
    replace(this.side, this.choice, this.picker?.element ?? (table && h("p", { class: "hint" }, "This view has no key.")));
    followZone(table?.zone);
    entitle(table?.name ?? title);
    const fold = (summary, content) => h("details", {}, h("summary", {}, summary), content);
    const cql =
      table?.cql && h("div", { class: "cql" }, definitionOf(table.cql, "CQL that reads the view"), copyButton("Copy", table.cql));
    const folds = [
      node && fold("SQL", definitionOf(node.sql)),
      cql ? fold("Read it from Cassandra (CQL)", cql) : null,
      node && fold("How it is computed", stepList(node.steps)),
    ];
    const titleline = h(
      "div",
      { class: "titleline" },
      h("h1", {}, table?.name ?? title),
      this.follower.mark,
      replace(this.lag),
      lineage,
    );
    replace(this.head, titleline, h("div", { class: "folds" }, folds), replace(this.toolbar));
    this.lagFollower.stop();
    if (node) this.followLag(node);
  }

  followLag(node) {
    this.lagFollower.follow({
      pauseMs: LAG_PAUSE_MS,
      // The rows are useful without the lag, and the tab "Status" reports the problem.
      read: (signal) => getJson("/v1/status", {}, signal).catch(() => null),
      show: (status) => refresh(this.lag, status ? statusTags(node, status) : tag("", "delay unknown")),
    });
  }

  show({ table, series, keys = [], selection }) {
    const hasChoice = ["key", "from"].some((name) => this.params.has(name));
    // The overview has a mark of its own.
    this.follower.mark.hidden = Boolean(series);
    this.picker?.mark(keys, seriesColours(keys));
    if (!series) this.overview.stop();
    if (!table)
      this.showEmpty("No views", "There is no view that you may read. To create the declared ones, run:", "fluvial init");
    else if (!this.params.has("table")) settle(changed({ table: table.name }));
    else if (series) this.showOverview(table, series);
    else if (selection && (hasChoice || selection.answers.some(({ rows }) => rows.length))) this.showRows(table, keys, selection);
    else
      this.showEmpty(
        "No rows yet",
        `The rows of ${table.name} appear here as soon as events arrive, while this runs:`,
        "fluvial run",
      );
  }

  showEmpty(heading, text, command) {
    replace(this.toolbar);
    replace(this.body, empty(heading, text, h("code", {}, command)));
  }

  showOverview(table, series) {
    const order = chosenOrder(table, this.params);
    const { range, controls } = overviewRange(table, this.params, series);
    refresh(this.foot, table.needs_key ? null : takeAlong(queryOf(table, [], range)));
    replace(this.body, this.overview.elements, this.foot);
    this.overview.show({ table, known: this.known, order, range, listed: series.map(({ key }) => joinKey(key)) });
    this.showToolbar(table, controls, rankingStatement(table, order, range));
  }

  showRows(table, keys, selection) {
    const { params } = this;
    const { asked, source, resolutions, queried, chosen, answers } = selection;
    refresh(this.foot, takeAlong(queryOf(source, keys, queried)));
    replace(this.body, this.result.elements, this.foot);
    const { lines, shown } = this.result.show(selection, keys, params);
    const isAll = asked.isDefault && resolutions.length < 2 && !answers.some(({ next }) => next);
    this.showToolbar(
      table,
      { range: isAll ? { text: "all" } : asked, shown, presets: spansOf(resolutions[0] ?? table) },
      selectionStatement(source, keys, queried),
      lines ? columnChoices(numbersOf(table), chosen) : null,
      resolutionChoice(selection),
      lines?.series.length > 1 && lines.labels.length > 1 ? splitChoice(lines.labels, params) : null,
      params.has("key") ? h("a", { href: changed({ key: null }) }, "Show all keys") : null,
    );
  }

  /** Each control keeps its place, also while it is absent, so that none gets the focus of another. */
  showToolbar(table, ranges, sql, ...controls) {
    const range = table.time ? rangeBar({ ...ranges, column: table.time }) : null;
    const slots = [range, ...controls, h("a", { href: link("sql", { sql }) }, "Filter and sort with SQL")];
    refresh(
      this.toolbar,
      slots.map((control) => h("div", { class: "slot" }, control)),
    );
  }

  unmount() {
    this.follower.stop();
    this.lagFollower.stop();
    this.overview.close();
    this.result.close();
    this.picker?.close();
  }
}
