// Completion of keywords, functions, tables and columns.

import { autocompletion, ifNotIn, keywordCompletionSource, schemaCompletionSource } from "../../vendor/codemirror/codemirror.min.js";
import { dialect } from "./language.js";
import { FUNCTIONS, quoteName } from "./words.js";

const TEXTS = ["String", "LineComment", "BlockComment"];
const FUNCTION_OPTIONS = FUNCTIONS.map((label) => ({ label, detail: "function" }));

const describeName = (name, detail) => ({ label: name, apply: quoteName(name), detail, boost: 1 });
const describeColumns = (table) => table.columns.map(({ name, type }) => describeName(name, type));

/** An extension of the editor. A table is {name, columns: [{name, type}]}. */
export function completeWith(tables) {
  const schema = Object.fromEntries(tables.map((table) => [table.name, { self: describeName(table.name, "table"), children: describeColumns(table) }]));

  // CodeMirror itself only completes a column after its table or alias and a dot.
  function completeExpression(context) {
    if (context.matchBefore(/\.\w*/)) return null;
    const words = new Set(context.state.doc.toString().toLowerCase().match(/\w+/g));
    const namedTables = tables.filter(({ name }) => words.has(name.toLowerCase()));
    const columns = (namedTables.length ? namedTables : tables).flatMap(describeColumns);
    const word = context.matchBefore(/[\p{L}\d_]+/u);
    if (!word && !context.explicit) return null;
    return { from: word?.from ?? context.pos, options: [...columns, ...FUNCTION_OPTIONS] };
  }

  const sources = [
    ifNotIn(TEXTS, schemaCompletionSource({ dialect, schema })),
    ifNotIn([...TEXTS, "QuotedIdentifier", "Number"], completeExpression),
    keywordCompletionSource(dialect, true),
  ];
  return autocompletion({ override: sources, icons: false });
}
