// Places the nodes of the declared graph in columns and rows, so that edges lead to the right. A pure function.

/** Map from id to {column, row}. `nodes` have `id` and `inputs`, and form no cycle. */
export function layOut(nodes) {
  const byId = new Map(nodes.map((node) => [node.id, node]));
  const inputsOf = (node) => node.inputs.map((edge) => byId.get(edge.node)).filter(Boolean);
  const readersOf = (node) => nodes.filter((other) => inputsOf(other).includes(node));
  const columns = new Map();
  const earliest = (node) => {
    if (!columns.has(node)) columns.set(node, Math.max(-1, ...inputsOf(node).map(earliest)) + 1);
    return columns.get(node);
  };
  nodes.forEach(earliest);
  // Each node then moves next to its first reader, so that few edges pass other nodes.
  for (const node of nodes.toSorted((a, b) => columns.get(b) - columns.get(a))) {
    if (readersOf(node).length) columns.set(node, Math.min(...readersOf(node).map((reader) => columns.get(reader))) - 1);
  }
  const [places, freeRows] = [new Map(), []];
  const place = (node, leastRow) => {
    if (places.has(node.id)) return;
    const column = columns.get(node);
    const row = Math.max(leastRow, freeRows[column] ?? 0);
    places.set(node.id, { column, row });
    freeRows[column] = row + 1;
    for (const other of [...readersOf(node), ...inputsOf(node)]) place(other, row);
  };
  for (const node of nodes) if (!inputsOf(node).length) place(node, Math.max(0, ...freeRows.flat()));
  return places;
}
