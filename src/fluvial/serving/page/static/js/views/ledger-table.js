// The ledger: what happened to the records that each table and view has read, and whether the numbers add up.

import { h } from "../dom.js";
import { integer } from "../format.js";

const OUTCOMES = [
  ["aggregated", "Used"],
  ["duplicates", "Duplicates"],
  ["dead_lettered", "Rejected"],
  ["marks", "Marks"],
];
const FILTERED = ["filtered", "Filtered out"];

export function ledgerTable(view) {
  if (!view.ledger.length) {
    const away = view.servers.some((s) => s.name === "kafka" && !s.ok);
    return h(
      "p",
      { class: "facts" },
      away ? "Unknown while Kafka is unavailable." : "Nothing is counted yet. The counts appear soon after a worker has started.",
    );
  }
  const outcomes = view.ledger.some((line) => line.filtered) ? [...OUTCOMES, FILTERED] : OUTCOMES;
  const head = h(
    "tr",
    {},
    h("th", { scope: "col" }, "Read by"),
    h("th", { scope: "col" }, "Topic"),
    h("th", { scope: "col", class: "n" }, "Records"),
    h("th", { scope: "col", class: "shares" }, h("span", { class: "visually-hidden" }, "Shares")),
    outcomes.map(([, name]) => h("th", { scope: "col", class: "n" }, name)),
    h("th", { scope: "col", class: "n" }, "Not yet read"),
    h("th", { scope: "col" }, "All accounted for"),
  );
  return h(
    "div",
    { class: "scroll" },
    h(
      "table",
      { class: "data ledger" },
      h("thead", {}, head),
      h(
        "tbody",
        {},
        view.ledger.map((line) => row(line, outcomes)),
      ),
    ),
  );
}

function row(line, outcomes) {
  const warn = (name) => name === "dead_lettered" && line[name] > 0;
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, line.name),
    h("td", { class: "unit" }, line.topic),
    h("td", { class: "n main" }, integer(line.records)),
    h("td", { class: "shares" }, bar(line, outcomes)),
    outcomes.map(([name]) => h("td", { class: warn(name) ? "n warned" : "n" }, integer(line[name]))),
    h(
      "td",
      { class: "n" },
      integer(line.behind),
      line.skipped ? h("small", { class: "warned" }, ` ${integer(line.skipped)} deleted`) : null,
    ),
    h("td", {}, h("span", { class: `tag ${line.adds_up ? "ok" : "bad"}` }, line.adds_up ? "yes" : "no")),
  );
}

function bar(line, outcomes) {
  const whole = Math.max(1, line.records);
  const parts = outcomes
    .filter(([name]) => line[name] > 0)
    .map(([name, label]) => {
      const part = h("span", { class: `part ${name}`, title: `${label}: ${integer(line[name])}` });
      part.style.width = `${(100 * line[name]) / whole}%`;
      return part;
    });
  return h("span", { class: "sharebar", "aria-hidden": "true" }, parts);
}
