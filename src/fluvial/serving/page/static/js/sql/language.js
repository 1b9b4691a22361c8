// DuckDB's SQL for CodeMirror: its words and their colours. Import this on demand, because CodeMirror is large.

import { SQLDialect, highlightCode, tagHighlighter, tags } from "../../vendor/codemirror/codemirror.min.js";
import { h } from "../dom.js";
import { KEYWORDS, TYPES } from "./words.js";

export const dialect = SQLDialect.define({ keywords: KEYWORDS.join(" "), types: TYPES.join(" "), doubleDollarQuotedStrings: true });

export const highlighter = tagHighlighter([
  { tag: tags.keyword, class: "keyword" },
  { tag: tags.typeName, class: "type" },
  { tag: tags.string, class: "text" },
  { tag: tags.special(tags.string), class: "name" },
  { tag: [tags.number, tags.bool, tags.null], class: "constant" },
  { tag: tags.comment, class: "comment" },
]);

/** By the classes of `highlighter`. */
export const COLOURS = {
  keyword: "var(--series-3)",
  type: "var(--series-1)",
  text: "var(--good)",
  name: "var(--ink)",
  constant: "var(--warn)",
  comment: "var(--muted)",
};

/** A statement as coloured nodes, to show outside of the editor. */
export function highlight(sql) {
  const nodes = [];
  const addToken = (text, kind) => {
    const token = h("span", {}, text);
    token.style.color = COLOURS[kind] ?? "";
    nodes.push(token);
  };
  highlightCode(sql, dialect.language.parser.parse(sql), highlighter, addToken, () => nodes.push("\n"));
  return nodes;
}
