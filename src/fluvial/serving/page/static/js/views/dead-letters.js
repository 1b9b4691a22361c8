// The open dead letters: why they are there, and what to do about them.

import { columnHead, dataTable } from "../cells.js";
import { h } from "../dom.js";
import { quoted } from "../export.js";
import { integer } from "../format.js";

// By the type of the error: the remedy, and the command that settles the letters afterwards.
const REMEDIES = {
  ExpressionError: ["Only the named views lack these rows. Correct them, for example with try_cast, and run", "discard"],
  RowTooLarge: ["Only the named views lack these rows. Make the rows smaller, and run", "discard"],
  InvalidMessage: ["Correct the device, send the rejected values again, and run", "discard"],
  Conflict: [
    "The table has other values for this identity. If the new ones are right, DELETE the stored event, and run",
    "redrive",
  ],
  UnknownSchema: ["Register the producer's schema under the same id, and run", "redrive"],
  AheadOfTime: ["The device's clock is ahead. Correct it, and run", "discard"],
  NullValue: ["A table of events takes no tombstones. Use DELETE instead, and run", "discard"],
};
const OTHER_REMEDY = ["Correct the producer, and discard the records. Or correct the declaration, and run", "redrive"];

/** `reasons` are the `dead_letter_reasons` of /v1/status, and `nodes` those of the graph. */
export function deadLetterTable(reasons, nodes) {
  if (!reasons.length) return null;
  const drawRow = ({ topic, error_type: error, count, example }) => {
    const name = nodes.find((node) => node.topic === topic)?.table ?? topic;
    const [remedy, verb] = REMEDIES[error] ?? OTHER_REMEDY;
    const command = `fluvial dead-letters ${verb} ${quoted(name)} --error ${quoted(error)}${verb === "discard" ? " --reason TEXT" : ""}`;
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, name),
      h("td", { class: "n" }, integer(count)),
      h("td", { class: "prose" }, h("strong", {}, error), h("p", {}, example)),
      h("td", { class: "prose" }, `${remedy} `, h("code", {}, command)),
    );
  };
  const heads = [
    columnHead("Table or topic"),
    columnHead("Open", "integer"),
    columnHead("Reason, and an example"),
    columnHead("Next step"),
  ];
  return h("section", {}, h("h2", {}, "Dead letters"), dataTable("letters", "Dead letters", heads, reasons.map(drawRow)));
}
