// Completion of keywords, functions, tables and columns.

import {
  autocompletion,
  ifNotIn,
  keywordCompletionSource,
  schemaCompletionSource,
} from "../../vendor/codemirror/codemirror.min.js";
import { dialect } from "./language.js";
import { FUNCTIONS, quoteName } from "./words.js";

const TEXTS = ["String", "LineComment", "BlockComment"];
// The place of a table's name. In `extract(year FROM x)` and `IS DISTINCT FROM x`, an expression follows.
const TABLE_POSITION = /(?<!\bdistinct\s+|\bextract\s*\(\s*\w+\s+)\b(from|join)\s+[\p{L}\d_]*$/iu;
const TABLE_FUNCTIONS = new Set([
  "fill_gaps",
  "generate_series",
  "hold",
  "hop",
  "increase",
  "range",
  "resample",
  "session",
  "tumble",
  "unnest",
]);
const FUNCTION_OPTIONS = FUNCTIONS.map((label) => ({ label, detail: "function" }));

const expectsTable = ({ state, pos }) => TABLE_POSITION.test(state.sliceDoc(Math.max(0, pos - 200), pos));
const describeName = (name, detail) => ({ label: name, apply: quoteName(name), detail, boost: 1 });
const describeColumns = (table) => table.columns.map(({ name, type }) => describeName(name, type));

/** An extension of the editor. A table is {name, columns: [{name, type}]}. */
export function completeWith(tables) {
  const schema = Object.fromEntries(
    tables.map((table) => [table.name, { self: describeName(table.name, "table"), children: describeColumns(table) }]),
  );

  // CodeMirror itself only completes a column after its table or alias and a dot.
  function completeExpression(context) {
    if (context.matchBefore(/\.\w*/)) return null;
    const words = new Set(context.state.doc.toString().toLowerCase().match(/\w+/g));
    const namedTables = tables.filter(({ name }) => words.has(name.toLowerCase()));
    const columns = (namedTables.length ? namedTables : tables).flatMap(describeColumns);
    const word = context.matchBefore(/[\p{L}\d_]+/u);
    if (!word && !context.explicit) return null;
    const options = expectsTable(context)
      ? FUNCTION_OPTIONS.filter(({ label }) => TABLE_FUNCTIONS.has(label))
      : [...columns, ...FUNCTION_OPTIONS];
    return { from: word?.from ?? context.pos, options };
  }

  const completeKeyword = keywordCompletionSource(dialect, true);
  const sources = [
    ifNotIn(TEXTS, schemaCompletionSource({ dialect, schema })),
    ifNotIn([...TEXTS, "QuotedIdentifier", "Number"], completeExpression),
    (context) => (expectsTable(context) ? null : completeKeyword(context)),
  ];
  return autocompletion({ override: sources, icons: false });
}
