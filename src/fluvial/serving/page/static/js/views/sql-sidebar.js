// Beside the editor: the tables with their columns, and earlier statements.

import { h, refresh, replace } from "../dom.js";
import { drawer } from "../drawer.js";
import { Follower } from "../follower.js";
import { link } from "../router.js";
import { clearHistory, readHistory } from "../sql/history.js";
import { quoteName } from "../sql/words.js";
import { declaration, tables } from "../tables.js";

const shortType = (type) => type.toLowerCase().replace(" with time zone", "tz");

/** A table's name, its columns, and a statement that shows some rows and reads few. */
function describeTable(table) {
  const leading = [...new Set([...table.key, table.time].filter(Boolean))];
  const names = [...new Set([...leading, ...table.types.keys()])].slice(0, leading.length + 4);
  return {
    name: table.name,
    group: "Views",
    columns: [...table.types].map(([name, type]) => ({ name, type: shortType(table.sql_types?.[name] ?? type) })),
    example: `SELECT ${names.map(quoteName).join(", ")}\nFROM ${quoteName(table.name)}\nLIMIT 100`,
  };
}

function describeStoredTable(table) {
  return {
    name: table.name,
    group: "Tables",
    columns: Object.entries(table.sql_types).map(([name, type]) => ({ name, type: shortType(type) })),
    example: `SELECT *\nFROM ${quoteName(table.name)}\nLIMIT 100`,
  };
}

async function readTables() {
  const [known, { stored_tables: stored }] = await Promise.all([tables(), declaration()]);
  const declared = [
    ...[...known.values()].filter(({ isDeclared }) => isDeclared).map(describeTable),
    ...stored.map(describeStoredTable),
  ];
  return declared.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}

function tableEntry({ name, columns, example }) {
  const items = columns.map((column) =>
    h("li", {}, h("span", { class: "name" }, column.name), h("span", { class: "unit" }, column.type)),
  );
  return h(
    "details",
    {},
    h("summary", {}, name),
    h("ul", {}, items),
    h("a", { href: link("sql", { sql: example }) }, "Show some rows"),
  );
}

export class SqlSidebar {
  /** `onTables(tables)` is called whenever they change, and `onRecall(sql)` when an earlier statement is chosen. */
  constructor({ onTables, onRecall }) {
    this.onTables = onTables;
    this.onRecall = onRecall;
    this.schema = h("div", { class: "schema" });
    this.history = h("div", { class: "history" });
    this.element = drawer("Tables, views and history", h("div", { class: "side" }, this.schema, this.history));
    this.follower = new Follower(this.schema);
    this.follower.follow({ read: readTables, show: (declared) => this.showTables(declared) });
    this.showHistory();
  }

  showTables(declared) {
    const groups = Map.groupBy(declared, ({ group }) => group);
    const titles = ["Tables", "Views"].filter((title) => groups.has(title));
    const lists = titles.map((title) => h("section", {}, h("h2", {}, title), groups.get(title).map(tableEntry)));
    refresh(this.schema, lists, h("a", { href: link("sql", { sql: "SHOW TABLES" }) }, "List all that SQL can read"));
    this.onTables(declared);
  }

  close() {
    this.follower.stop();
  }

  showHistory() {
    const clear = () => {
      clearHistory();
      this.showHistory();
    };
    const recall = (sql) => {
      this.element.dispatchEvent(new Event("picked"));
      this.onRecall(sql);
    };
    const items = readHistory().map((sql) =>
      h("li", {}, h("button", { type: "button", title: sql, onclick: () => recall(sql) }, h("code", {}, sql))),
    );
    const clearButton = h(
      "button",
      { type: "button", class: "quiet", "aria-label": "Clear the history", onclick: clear },
      "Clear",
    );
    this.history.hidden = !items.length;
    replace(this.history, h("header", {}, h("h2", {}, "History"), clearButton), h("ol", {}, items));
  }
}
