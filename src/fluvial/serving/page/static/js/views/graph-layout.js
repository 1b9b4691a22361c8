// Lays out the declared graph. Dagre arranges each connected part in columns, and the parts share the width. Pure functions.

import { graphlib, layout } from "../../vendor/dagre/dagre.min.js";

const NARROWEST_NODE = 184;
const WIDEST_NODE = 440;
const LEAST_COLUMN_GAP = 40;
// Of a column's width, if there is room: steep edges are hard to tell apart.
const GAP_SHARE = 0.25;
const ROW_GAP = 10;
const PART_GAP = 22;

/**
 * `nodes` have `id` and `inputs`, and form no cycle. `measureHeights(someNodes, width)` returns their heights at that width, by id.
 * @returns {{width, height, boxes: Map, edges: object[]}} A box is {x, y, width, height}. An edge is {from, to, input, points}.
 */
export function layOut(nodes, availableWidth, measureHeights) {
  const parts = splitIntoParts(nodes).map((members) => ({ members, columns: countColumns(members) }));
  const lanes = chooseLanes(parts, Math.floor((availableWidth + LEAST_COLUMN_GAP) / (NARROWEST_NODE + LEAST_COLUMN_GAP)));
  const columns = Math.max(2, lanes.reduce((sum, lane) => sum + lane.columns, 0));
  const grid = divideWidth(availableWidth, columns);
  const pitch = grid.nodeWidth + grid.gap;
  const boxes = new Map();
  const edges = [];
  for (const part of parts) {
    const [lane] = lanes.filter((one) => one.columns >= part.columns).sort((a, b) => a.top - b.top || a.columns - b.columns);
    const { nodeWidth, gap } = divideWidth(lane.columns * pitch - grid.gap, part.columns);
    const heights = measureHeights(part.members, nodeWidth);
    const graph = arrange(part.members, (id) => ({ width: nodeWidth, height: heights.get(id) }), gap);
    const ys = graph.edges().flatMap((edge) => graph.edge(edge).points.map(({ y }) => y));
    // Dagre's own size leaves out the edges that pass above or below all nodes.
    const top = lane.top - Math.min(0, ...ys);
    const left = lane.firstColumn * pitch;
    for (const id of graph.nodes()) {
      const { x, y, width, height } = graph.node(id);
      boxes.set(id, { x: Math.round(left + x - width / 2), y: Math.round(top + y - height / 2), width, height });
    }
    for (const edge of graph.edges()) {
      const { input, points } = graph.edge(edge);
      // Between its ends, an edge has points in turn in a gap and in a column that it skips. It crosses those horizontally.
      const crossings = points.slice(1, -1).filter((_, i) => i % 2 === 1);
      const corners = crossings.flatMap(({ x, y }) => [-1, 1].map((side) => ({ x: left + x + (side * nodeWidth) / 2, y: top + y })));
      edges.push({ from: edge.v, to: edge.w, input, points: corners });
    }
    lane.top = top + Math.max(graph.graph().height, ...ys) + PART_GAP;
  }
  attachEdges(edges, boxes);
  return { width: columns * pitch - grid.gap, height: Math.max(0, ...lanes.map(({ top }) => top - PART_GAP)), boxes, edges };
}

function divideWidth(width, columns) {
  const evenWidth = Math.floor((width * (1 - GAP_SHARE)) / (columns - GAP_SHARE));
  const nodeWidth = Math.min(WIDEST_NODE, Math.max(NARROWEST_NODE, evenWidth));
  const gap = Math.floor((width - columns * nodeWidth) / Math.max(1, columns - 1));
  return { nodeWidth, gap: Math.max(LEAST_COLUMN_GAP, gap) };
}

function buildGraph(nodes, sizeOf) {
  const graph = new graphlib.Graph();
  for (const { id } of nodes) graph.setNode(id, sizeOf(id));
  // Where crossings do not decide, dagre puts the reader that was added last at the top.
  for (const { id, inputs } of nodes.toReversed()) {
    for (const input of inputs) if (graph.hasNode(input.node)) graph.setEdge(input.node, id, { input });
  }
  return graph;
}

function arrange(nodes, sizeOf, gap) {
  const graph = buildGraph(nodes, sizeOf);
  graph.setGraph({ rankdir: "LR", ranksep: gap, nodesep: ROW_GAP, edgesep: ROW_GAP });
  layout(graph);
  return graph;
}

const splitIntoParts = (nodes) => graphlib.alg.components(buildGraph(nodes, () => ({}))).map((ids) => nodes.filter(({ id }) => ids.includes(id)));

function countColumns(nodes) {
  const graph = arrange(nodes, () => ({ width: NARROWEST_NODE, height: 1 }), LEAST_COLUMN_GAP);
  return new Set(nodes.map(({ id }) => graph.node(id).x)).size;
}

/** Lanes stand side by side, and each has parts below each other. The first fits the widest part, even if the page does not. */
function chooseLanes(parts, mostColumns) {
  const lanes = [];
  let firstColumn = 0;
  for (const { columns } of parts.toSorted((a, b) => b.columns - a.columns)) {
    if (lanes.length && firstColumn + columns > mostColumns) continue;
    lanes.push({ firstColumn, columns, top: 0 });
    firstColumn += columns;
  }
  return lanes;
}

/** Add the ends to the points of the edges. They are spread over the side of a node, so that edges do not merge. */
function attachEdges(edges, boxes) {
  const spread = (box, i, count) => box.y + (box.height * (i + 1)) / (count + 1);
  const nextY = ({ points, to }) => points[0]?.y ?? spread(boxes.get(to), 0, 1);
  for (const [id, outgoing] of Map.groupBy(edges, ({ from }) => from)) {
    const box = boxes.get(id);
    outgoing.sort((a, b) => nextY(a) - nextY(b));
    outgoing.forEach(({ points }, i) => points.unshift({ x: box.x + box.width, y: spread(box, i, outgoing.length) }));
  }
  for (const [id, incoming] of Map.groupBy(edges, ({ to }) => to)) {
    const box = boxes.get(id);
    incoming.sort((a, b) => a.points.at(-1).y - b.points.at(-1).y);
    incoming.forEach(({ points }, i) => points.push({ x: box.x, y: spread(box, i, incoming.length) }));
  }
}
