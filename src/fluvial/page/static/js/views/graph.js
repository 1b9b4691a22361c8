// The declared graph, with the rates, lag and repairs of its nodes.

import { h, svg } from "../dom.js";
import { integer, plural, rate, short } from "../format.js";
import { link } from "../router.js";
import { sparkline } from "../spark.js";
import { duration } from "../time.js";
import { layOut } from "./graph-layout.js";

const [WIDTH, HEIGHT, COLUMN_GAP, ROW_GAP] = [224, 92, 44, 12];
const KINDS = { external: "external", topic: "topic", lookup: "lookup", join: "join", pipeline: "table", rule: "alert rule" };
const LATE_SECONDS = 60;

const hasTable = ({ kind }) => kind === "pipeline" || kind === "view";

/** `view` is the response of /v1/pipeline; `rates` has the recent rates of each topic. */
export function graphOf(nodes, view, rates) {
  const places = layOut(nodes);
  const corner = (id) => ({ x: places.get(id).column * (WIDTH + COLUMN_GAP), y: places.get(id).row * (HEIGHT + ROW_GAP) });
  const corners = nodes.map(({ id }) => corner(id));
  const [width, height] = [Math.max(0, ...corners.map(({ x }) => x)) + WIDTH, Math.max(0, ...corners.map(({ y }) => y)) + HEIGHT];
  const edges = nodes.flatMap((node) => node.inputs.filter((edge) => places.has(edge.node)).map((edge) => edgeOf(corner(edge.node), corner(node.id), edge)));
  const names = new Map(nodes.map(({ id, kind, name }) => [id, kind === "join" ? `the join ${name}` : name]));
  const cards = nodes.map((node, i) => {
    const card = cardOf(node, node.inputs.map((edge) => names.get(edge.node)), view, rates);
    Object.assign(card.style, { left: `${corners[i].x}px`, top: `${corners[i].y}px`, width: `${WIDTH}px`, height: `${HEIGHT}px` });
    return card;
  });
  const graph = h("div", { class: "graph" }, svg("svg", { width, height, "aria-hidden": "true" }, edges), h("ul", {}, cards));
  return h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": "Declared graph" }, graph);
}

function edgeOf(start, end, { is_repartitioned: isRepartitioned }) {
  const [x1, y1, x2, y2] = [start.x + WIDTH, start.y + HEIGHT / 2, end.x - 1, end.y + HEIGHT / 2];
  const bend = x2 - COLUMN_GAP + 1;
  // An edge that skips columns runs between the rows of their nodes.
  const lane = start.y + HEIGHT + ROW_GAP / 2;
  const [begin, y] = bend > x1 ? [`M${x1} ${y1}C${x1 + 22} ${y1} ${x1 + 14} ${lane} ${x1 + COLUMN_GAP} ${lane}H${bend}`, lane] : [`M${x1} ${y1}`, y1];
  return [svg("path", { class: isRepartitioned ? "edge repartitioned" : "edge", d: `${begin}C${bend + 24} ${y} ${bend + 10} ${y2} ${x2 - 6} ${y2}` }), svg("path", { class: "tip", d: `M${x2} ${y2}l-7 -3.5v7z` })];
}

function cardOf(node, inputs, view, rates) {
  const topic = view.topics.find(({ name }) => name === node.topic);
  const address = { pipeline: link("tables", { table: node.name }), view: link("views", { table: node.name }), rule: link("alerts", { rule: node.name }) }[node.kind];
  const history = rates.get(node.topic) ?? [];
  const trace = history.length > 2 && history.some(Boolean) ? sparkline([...history.entries()], { from: 0, to: history.length - 1, step: 1, base: 0, width: 46, height: 14 }) : null;
  const size = hasTable(node) ? view.tables.find(({ name }) => name === node.name)?.mebibytes : null;
  const figures = topic ? [`${short(topic.records)} records`, topic.per_second ? rate(topic.per_second) : null, size ? `${integer(size)} MiB` : null] : [];
  const notes = notesOf(node, topic, view);
  return h(
    "li",
    { class: `node ${node.kind}`, "data-name": node.name },
    h("p", { class: "heading" }, h(address ? "a" : "span", { class: "name", href: address, title: node.name }, node.name), h("small", {}, KINDS[node.kind] ?? node.kind)),
    h("p", { class: "details", title: node.details }, node.details),
    h("p", { class: "figures" }, h("span", {}, figures.filter(Boolean).join(" · ")), trace),
    h("p", { class: "notes", title: notes.map(([, text]) => text).join(", ") || null }, notes.map(([kind, text]) => h("span", { class: `tag ${kind}` }, text))),
    inputs.length ? h("p", { class: "inputs visually-hidden" }, `reads ${inputs.join(" and ")}`) : null,
  );
}

/** What is not done or not well at a node, as [kind, text], the most important first. */
function notesOf(node, topic, view) {
  const lines = view.ledger.filter((line) => node.reads.includes(line.topic) && (node.kind === "join" || (hasTable(node) && line.pipeline === node.name)));
  const total = (name) => lines.reduce((sum, line) => sum + (line[name] ?? 0), 0);
  const groups = view.groups.filter((group) => (group.role === "sink" ? hasTable(node) && group.topic === node.topic : node.reads.includes(group.topic)));
  const lags = groups.filter((group) => group.lag).map(({ role, lag, lag_seconds: seconds }) => (seconds > LATE_SECONDS ? ["warning", `${role} ${duration(1000 * seconds)} behind`] : ["", `${role} ${short(lag)} behind`]));
  const deadLetters = view.aside.find((one) => one.topic === node.topic)?.dead_letters;
  return [
    total("unrepairable") ? ["bad", `${short(total("unrepairable"))} unrepairable`] : null,
    total("repair_pending") ? ["warning", total("repair_pending") === 1 ? "1 repair pending" : `${short(total("repair_pending"))} repairs pending`] : null,
    topic?.under_replicated ? ["warning", "under-replicated"] : null,
    deadLetters ? ["warning", plural(deadLetters, "dead letter")] : null,
    ...lags,
  ].filter(Boolean);
}
