// Fleet: the latest values of all devices, to sort and search, and which devices are silent.

import { Problem } from "../api.js";
import { entitle, h, refresh, replace } from "../dom.js";
import { save, spreadsheetCsv } from "../export.js";
import { Follower } from "../follower.js";
import { integer, plural } from "../format.js";
import { changed, go, link, parameter, settle } from "../router.js";
import { empty, failed } from "../states.js";
import { declaration, fleetViews, tableNamed, tables } from "../tables.js";
import { MINUTE, parseSpan, rfc3339, spanLabel } from "../time.js";
import { followZone } from "../zone-choice.js";
import { loadFleet, sortDevices } from "./fleet-data.js";
import { PAGE, SEEN, drawDevices } from "./fleet-table.js";
import { historyOf, trendsOf } from "./fleet-trends.js";
import { select } from "./choices.js";
import { columnsOf } from "./view-rows.js";

export const title = "Fleet";
export const isOffered = (declared) => fleetViews(declared.views).length > 0;
export const mount = (root) => new FleetView(root);

const SILENCES = ["1m", "5m", "15m", "1h", "6h", "24h", "7d", "30d", "90d"];
// Larger fleets are only read again on request.
const MOST_FOLLOWED_DEVICES = 2000;
const PAUSE_MS = 5000;

class FleetView {
  constructor(root) {
    this.heading = h("div", { class: "heading" }, h("h1", {}, title));
    this.controls = h("div", { class: "toolbar" });
    this.list = h("div");
    this.body = h("div", { class: "viewbody" });
    this.follower = new Follower(this.body);
    const oninput = () => settle(changed({ find: this.search.value, page: null }));
    this.search = h("input", {
      type: "search",
      placeholder: "Find",
      "aria-label": "Find devices",
      autocomplete: "off",
      spellcheck: "false",
      oninput,
    });
    const csv = h("button", { type: "button", onclick: () => this.download() }, "CSV");
    this.foot = h("footer", { class: "taken" }, h("span", { class: "group" }, h("span", { class: "label" }, "Download"), csv));
    const head = h("header", { class: "viewhead" }, h("div", { class: "titleline" }, this.heading, this.follower.mark));
    const toolbar = h("div", { class: "toolbar fleetbar" }, this.search, this.controls);
    replace(root, h("div", { class: "page" }, head, toolbar, this.follower.notice, this.body));
  }

  update(params) {
    this.params = params;
    const find = params.get("find") ?? "";
    if (document.activeElement !== this.search) this.search.value = find;
    const { fleet } = this;
    if (params.get("table") !== this.name) this.follow("");
    // Of a fleet that is too large for the page, only keys that begin with the search text are read.
    else if (fleet && (fleet.isComplete ? find.startsWith(fleet.prefix) : find === fleet.prefix)) this.show();
    else if (fleet) this.follow(find);
  }

  follow(prefix) {
    this.name = this.params.get("table");
    this.fleet = null;
    this.follower.follow({
      loading: "Loading devices",
      pauseMs: PAUSE_MS,
      read: (signal) => this.read(prefix, signal),
      show: (fleet) => this.useFleet(fleet),
      repeats: ({ devices = [] }) => devices.length <= MOST_FOLLOWED_DEVICES,
      fail: (problem) => {
        this.fleet = null;
        replace(
          this.body,
          failed(problem, () => this.follower.readNow()),
        );
      },
    });
  }

  async read(prefix, signal) {
    const { name } = this;
    const table = name === null ? null : await tableNamed(name);
    const [known, { views }] = await Promise.all([tables(), declaration()]);
    signal.throwIfAborted();
    const choices = fleetViews(views)
      .map((view) => view.name)
      .filter((one) => known.has(one));
    if (!table) return { choices };
    if (!table.series)
      throw new Problem(400, "No fleet", `${name} has neither one row for each key nor a regular time.`, "Choose another view.");
    followZone(table.zone);
    const onProgress = (done, all) => {
      if (!this.fleet && !signal.aborted)
        replace(this.body, h("div", { class: "state" }, `Loading devices: ${integer(done)} of ${integer(all)}`));
    };
    // Devices become silent while nothing else changes.
    const minute = Math.floor(Date.now() / MINUTE);
    return {
      choices,
      table,
      prefix,
      minute,
      history: historyOf(table, known),
      ...(await loadFleet(table, prefix, onProgress, signal)),
    };
  }

  useFleet(fleet) {
    const { table, choices, devices, history } = fleet;
    if (table) {
      const newest = devices.reduce((time, { seen }) => Math.max(time, seen), -Infinity);
      this.fleet = { ...fleet, newest, trends: devices.length ? trendsOf(history, newest, this.fleet?.trends) : null };
      this.update(this.params);
    } else if (choices.length) settle(changed({ table: choices[0] }));
    else {
      const example = h("code", {}, "SELECT device, max(event_time) AS seen FROM readings GROUP BY device");
      replace(this.body, empty("No fleet", "No view has one row for each key, and a time. Declare one, such as:", example));
    }
  }

  /** Times of silence to choose from. A window only shows that a device was active at some time within it. */
  silenceChoice() {
    const least = 2 * (this.fleet.table.step_ms ?? 0);
    const options = SILENCES.filter((text, i) => parseSpan(text) >= least || i === SILENCES.length - 1);
    const asked = parameter(this.params, "silent", (text) => options.find((one) => one === text), `one of ${options.join(", ")}`);
    return { options, text: asked ?? options.find((text) => parseSpan(text) >= 15 * MINUTE) };
  }

  async show() {
    const { fleet, params } = this;
    const { table, devices, newest } = fleet;
    const silence = this.silenceChoice();
    this.isSilent = ({ seen }) => newest - seen > parseSpan(silence.text);
    // Then every series is silent, and those for which `isSilent` holds have stopped earlier than the others.
    this.isStale = devices.length > 0 && Date.now() - newest > parseSpan(silence.text);
    this.fields = table.key;
    this.columns = columnsOf(table).filter(({ name }) => ![...table.key, table.time, "window_end", "final"].includes(name));
    const find = (params.get("find") ?? "").toLowerCase();
    const textsOf = ({ joined, key, row }) => [
      joined,
      ...key,
      ...this.columns.filter(({ type }) => type === "text").map(({ name }) => String(row[name] ?? "")),
    ];
    const matches = find
      ? devices.filter((device) => textsOf(device).some((text) => text.toLowerCase().includes(find)))
      : devices;
    const sortable = [...columnsOf(table), { name: SEEN, type: "number" }];
    const findColumn = (text) => sortable.find(({ name }) => name === text.replace(/^-/, ""));
    const sorted = parameter(params, "sort", findColumn, `a column of ${table.name}`) ?? findColumn(this.fields[0] ?? SEEN);
    this.sort = sorted.name;
    this.isDescending = params.get("sort") === `-${sorted.name}`;
    const valueOf = (device) => (this.sort === SEEN ? device.seen : device.row[this.sort]);
    const listed = params.has("only") ? matches.filter(this.isSilent) : matches;
    this.listed = sortDevices(listed, valueOf, { type: sorted.type, isDescending: this.isDescending });
    this.showHead(silence, matches);
    replace(this.body, this.list, devices.length ? this.foot : null);
    const pages = Math.max(1, Math.ceil(this.listed.length / PAGE));
    const page = Math.min(pages, Math.max(1, Number.parseInt(params.get("page"), 10) || 1));
    const shown = this.listed.slice((page - 1) * PAGE, page * PAGE);
    const draw = () => refresh(this.list, drawDevices(this, shown, { page, pages, silence }));
    draw();
    // The values are correct without their trends.
    this.readingTrends?.abort();
    this.readingTrends = new AbortController();
    await fleet.trends
      ?.read(
        shown.map(({ joined }) => joined),
        this.readingTrends.signal,
      )
      .catch(() => null);
    if (this.params === params && this.fleet === fleet) draw();
  }

  showHead(silence, matches) {
    const { table } = this.fleet;
    const silent = matches.filter(this.isSilent).length;
    const summary = this.isStale
      ? `all silent${silent ? `, ${integer(silent)} stopped earlier` : ""}`
      : `${integer(silent)} silent`;
    entitle(`Fleet: ${table.name}`);
    refresh(
      this.heading,
      h("h1", {}, title, h("small", {}, plural(matches.length, "series", "series"))),
      h("span", { class: `tag ${silent || this.isStale ? "bad" : ""}`, role: "status" }, summary),
    );
    const names = [...new Set([...this.fleet.choices, table.name])];
    refresh(
      this.controls,
      select(
        "View",
        "table",
        table.name,
        names.map((name) => [name, name]),
        (name) => go(link("fleet", { table: name })),
      ),
      select(
        "Silent after",
        "silent",
        silence.text,
        silence.options.map((text) => [text, spanLabel(text)]),
      ),
      h(
        "label",
        { class: "choice" },
        h("input", {
          type: "checkbox",
          name: "only",
          checked: this.params.has("only"),
          onchange: (event) => go(changed({ only: event.target.checked ? "silent" : null, page: null })),
        }),
        this.isStale ? "Only stopped earlier" : "Only silent",
      ),
    );
  }

  download() {
    const names = [...this.fields, ...this.columns.map(({ name }) => name)];
    const rows = this.listed.map((device) => [
      ...names.map((name) => device.row[name]),
      rfc3339(device.seen),
      this.isSilent(device),
    ]);
    save(
      new Blob([spreadsheetCsv([[...names, "last_seen", "silent"], ...rows])], { type: "text/csv" }),
      `${this.fleet.name}.csv`,
    );
  }

  unmount() {
    this.follower.stop();
    this.readingTrends?.abort();
  }
}
