// The SELECT of a view, what it reads, and the steps that keep it up to date.

import { h, replace } from "../dom.js";
import { link } from "../router.js";

// The strategy of the steps that store nothing. Every view has some.
const STATELESS = "per batch";
// By the words of `fluvial explain`.
const STRATEGIES = { [STATELESS]: "row by row", compiled: "updates totals, fastest", incremental: "updates only what changed", recomputed: "computes affected rows again" };

export function definitionOf(sql, label = "SQL of the view") {
  const text = sql.trim();
  const element = h("pre", { class: "definition", tabindex: "0", role: "group", "aria-label": label }, text);
  // If the library cannot be loaded, the text stays without colours.
  import("../sql/language.js").then(({ highlight }) => replace(element, highlight(text)), () => null);
  return element;
}

export function stepList(steps) {
  const items = steps.map(({ description, inputs, strategy, costs }, i) => {
    // Steps are numbered from 1, so `i` is the number of the previous one.
    const origin = inputs.some((number) => number !== i) ? `, from step ${inputs.join(" and ")}` : "";
    const heading = h("p", {}, h("span", {}, description, origin), h("span", { class: strategy === STATELESS ? "tag" : "tag strategy", title: `fluvial explain: ${strategy}` }, STRATEGIES[strategy] ?? strategy));
    return h("li", {}, heading, costs.map((cost) => h("p", { class: "hint" }, cost)));
  });
  return h("ol", { class: "plan" }, items);
}

/** Links to the nodes of the graph that a view reads, and to the views that read it. */
export function lineageOf(node, graph) {
  const linkTo = (other) => (other.kind === "view" ? h("a", { href: link("views", { table: other.name }) }, other.name) : (other.table ?? other.name));
  const list = (label, nodes) => (nodes.length ? h("span", {}, label, nodes.map((other, i) => [i ? ", " : " ", linkTo(other)])) : null);
  const inputs = node.inputs.map((input) => graph.find(({ id }) => id === input.node));
  const readers = graph.filter(({ kind, inputs: theirs }) => kind === "view" && theirs.some((input) => input.node === node.id));
  return h("p", { class: "facts lineage" }, list("Reads", inputs), list("Read by", readers));
}
