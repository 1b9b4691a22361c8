// The editor of statements. Import this on demand, because CodeMirror is large.

import * as codemirror from "../../vendor/codemirror/codemirror.min.js";
import { completeWith } from "./completion.js";
import { COLOURS, dialect, highlighter } from "./language.js";

const { Compartment, EditorView } = codemirror;

const THEME = EditorView.theme({
  "&": { maxHeight: "34vh" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { font: "13px/1.6 var(--mono)", overflow: "auto" },
  ".cm-content": { minHeight: "100px", padding: "8px 0" },
  ".cm-gutters": { background: "none", border: "none", color: "var(--muted)", padding: "0 4px" },
  ".cm-cursor": { borderLeftColor: "var(--ink)" },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-selectionBackground": { background: "color-mix(in srgb, var(--accent) 22%, transparent) !important" },
  ".cm-tooltip": {
    background: "var(--raised)",
    border: "1px solid var(--edge)",
    borderRadius: "var(--radius)",
    boxShadow: "var(--shadow)",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { font: "12.5px var(--mono)", maxHeight: "16em" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li": {
    display: "flex",
    justifyContent: "space-between",
    gap: "16px",
    padding: "4px 8px",
  },
  ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--accent-soft)", color: "var(--ink)" },
  ".cm-completionMatchedText": { color: "var(--accent)", fontWeight: "600", textDecoration: "none" },
  ".cm-completionDetail": { color: "var(--muted)", fontStyle: "normal" },
  // CodeMirror's own underline is a data URL, which the content security policy forbids.
  ".cm-lintRange-error": {
    background: "var(--bad-soft)",
    textDecoration: "underline wavy var(--bad)",
    textUnderlineOffset: "3px",
  },
  ".cm-diagnostic": { maxWidth: "min(560px, 90vw)" },
  ...Object.fromEntries(Object.entries(COLOURS).map(([kind, color]) => [`.${kind}`, { color }])),
});

/** Left to itself, Chromium keeps the colour of replaced text with an inline style, and reports a violation of the policy. */
function typeOverSelection({ inputType, data }, view) {
  const { state } = view;
  if (inputType !== "insertText" || !data || state.selection.main.empty) return false;
  view.dispatch(
    codemirror.insertBracket(state, data) ??
      state.update(state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true }),
  );
  return true;
}

export class Editor {
  constructor(host, { onRun, onEdit }) {
    const run = () => {
      onRun();
      return true;
    };
    // Without a list of completions, Tab leaves the editor.
    const keys = [
      { key: "Ctrl-Enter", run },
      { key: "Meta-Enter", run },
      { key: "Tab", run: codemirror.acceptCompletion },
    ];
    this.completion = new Compartment();
    this.view = new EditorView({
      // In a shadow root CodeMirror uses a constructed style sheet. Elsewhere it adds a <style>, which the policy forbids.
      parent: host.attachShadow({ mode: "open" }),
      extensions: [
        THEME,
        dialect,
        this.completion.of(completeWith([])),
        codemirror.syntaxHighlighting(highlighter),
        codemirror.lineNumbers(),
        codemirror.history(),
        codemirror.drawSelection(),
        codemirror.bracketMatching(),
        codemirror.closeBrackets(),
        codemirror.placeholder("SELECT …"),
        codemirror.keymap.of([
          ...keys,
          ...codemirror.closeBracketsKeymap,
          ...codemirror.defaultKeymap,
          ...codemirror.historyKeymap,
        ]),
        EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
        EditorView.lineWrapping,
        EditorView.contentAttributes.of({ "aria-label": "Statement" }),
        EditorView.updateListener.of(({ docChanged }) => {
          if (!docChanged) return;
          this.clearError();
          onEdit();
        }),
      ],
    });
  }

  get text() {
    return this.view.state.doc.toString();
  }

  set text(text) {
    if (text === this.text) return;
    const insert = this.view.state.toText(text);
    this.view.dispatch({ changes: { from: 0, to: this.view.state.doc.length, insert }, selection: { anchor: insert.length } });
  }

  useTables(tables) {
    this.view.dispatch({ effects: this.completion.reconfigure(completeWith(tables)) });
  }

  /** Underline the word at a position. The API counts code points, and the editor UTF-16 units. */
  markError(position, message) {
    const text = this.text.trimEnd();
    const start = [...text].slice(0, position).join("").length;
    // An incomplete statement has its error after the last word.
    const from = start < text.length ? start : text.search(/\S{1,40}$/u);
    const [word] = text.slice(from).match(/^("[^"]*"|'[^']*'|[\p{L}\d_.]+|.)/su);
    const diagnostic = { from, to: from + word.length, severity: "error", message };
    this.view.dispatch(codemirror.setDiagnostics(this.view.state, [diagnostic]), { effects: EditorView.scrollIntoView(from) });
  }

  clearError() {
    this.view.dispatch(codemirror.setDiagnostics(this.view.state, []));
  }

  focus() {
    this.view.focus();
  }

  close() {
    this.view.destroy();
  }
}
