// The declared graph: a card for each node, the edges between them, and a panel with the SQL and plan of a view.

import { h, refresh, replace, svg } from "../dom.js";
import { layOut } from "./graph-layout.js";
import { describeNode, statusTags } from "./graph-node.js";
import { definitionOf, stepList } from "./view-plan.js";

const RATES_PER_TOPIC = 100;
const TIP_LENGTH = 7;
const SHRINK_AFTER_MS = 30_000;

export class Graph {
  constructor(nodes) {
    this.nodes = nodes;
    this.rates = new Map();
    this.edges = [];
    this.arrangedAt = 0;
    this.cards = new Map(nodes.map((node) => [node.id, this.createCard(node)]));
    this.drawing = svg("svg", { "aria-hidden": "true" });
    this.panel = h("dialog", { class: "sheet", closedby: "any", "aria-labelledby": "sheet-title" });
    this.panelStatus = h("span", { class: "tags" });
    const graph = h("div", { class: "graph" }, this.drawing, h("ul", {}, [...this.cards.values()]));
    this.element = h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": "Data flow" }, graph, this.panel);
    // Arranging changes the observed height, which is an error within the observer's own call.
    this.resizing = new ResizeObserver(() => requestAnimationFrame(() => this.arrange()));
    this.resizing.observe(this.element);
  }

  createCard(node) {
    const emphasize = () => this.emphasizeEdges(node.id);
    const restore = () => this.emphasizeEdges(null);
    const onclick = (event) => event.target.closest("button") && this.openPanel(node);
    return h("li", { class: `node ${node.kind}`, "data-name": node.name, onclick, onpointerenter: emphasize, onfocusin: emphasize, onpointerleave: restore, onfocusout: restore });
  }

  /** Show a response of /v1/status. The element must be in the document. */
  show(status) {
    this.status = status;
    for (const topic of status.topics) this.rates.set(topic.name, [...(this.rates.get(topic.name) ?? []), topic.per_second].slice(-RATES_PER_TOPIC));
    const names = new Map(this.nodes.map(({ id, name, table }) => [id, table ?? name]));
    for (const node of this.nodes) {
      const inputs = node.inputs.map((input) => names.get(input.node));
      refresh(this.cards.get(node.id), describeNode(node, { status, rates: this.rates.get(node.topic) ?? [], inputs }));
    }
    if (this.panel.open) refresh(this.panelStatus, statusTags(this.panelNode, status));
    this.arrange();
  }

  /** Cards grow at once but shrink late, so that the graph does not jump whenever a note comes or goes. */
  arrange() {
    // On a phone, the nodes are a list.
    if (!this.drawing.checkVisibility()) return;
    const availableWidth = this.element.clientWidth;
    const fits = ([id, card]) => card.offsetHeight <= this.boxes.get(id).height;
    const mayShrink = performance.now() - this.arrangedAt > SHRINK_AFTER_MS;
    if (mayShrink) for (const card of this.cards.values()) card.style.minHeight = "";
    else if (availableWidth === this.availableWidth && [...this.cards].every(fits)) return;
    this.arrangedAt = performance.now();
    const { width, height, boxes, edges } = layOut(this.nodes, availableWidth, (nodes, nodeWidth) => this.measureCards(nodes, nodeWidth));
    this.availableWidth = availableWidth;
    this.boxes = boxes;
    for (const [id, box] of boxes) Object.assign(this.cards.get(id).style, { left: `${box.x}px`, top: `${box.y}px`, minHeight: `${box.height}px` });
    this.edges = edges.map((edge) => ({ ...edge, element: drawEdge(edge) }));
    Object.assign(this.drawing.style, { width: `${width}px`, height: `${height}px` });
    replace(this.drawing, this.edges.map(({ element }) => element));
  }

  measureCards(nodes, width) {
    for (const { id } of nodes) {
      const { style } = this.cards.get(id);
      if (style.width !== `${width}px`) Object.assign(style, { width: `${width}px`, minHeight: "" });
    }
    return new Map(nodes.map(({ id }) => [id, this.cards.get(id).offsetHeight]));
  }

  emphasizeEdges(id) {
    for (const { from, to, element } of this.edges) element.classList.toggle("emphasized", from === id || to === id);
  }

  openPanel(node) {
    this.panelNode = node;
    const close = h("button", { type: "button", onclick: () => this.panel.close() }, "Close");
    replace(this.panelStatus, statusTags(node, this.status));
    const header = h("header", {}, h("h2", { id: "sheet-title" }, node.name), this.panelStatus, close);
    replace(this.panel, header, h("h3", {}, "SQL"), definitionOf(node.sql), h("h3", {}, "How it is computed"), stepList(node.steps));
    this.panel.showModal();
  }

  close() {
    this.resizing.disconnect();
  }
}

function drawEdge({ points, input }) {
  const end = points.at(-1);
  const curves = [...points.slice(1, -1), { x: end.x - TIP_LENGTH, y: end.y }].map(({ x, y }, i) => {
    const middle = (points[i].x + x) / 2;
    return `C${middle} ${points[i].y} ${middle} ${y} ${x} ${y}`;
  });
  return svg(
    "g",
    { class: input.is_repartitioned ? "edge repartitioned" : "edge" },
    svg("path", { class: "line", d: `M${points[0].x} ${points[0].y}${curves.join("")}` }),
    svg("path", { class: "tip", d: `M${end.x} ${end.y}l${-TIP_LENGTH} ${-TIP_LENGTH / 2}v${TIP_LENGTH}z` }),
  );
}
