// Writes the libraries of the web page, with their licences, to src/fluvial/serving/page/static/vendor/.
//
//     npm ci && npm run build
//
// The output is committed, so that installing fluvial needs no Node.js. The same lock file gives the same bytes.

import { cpSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";

const VENDOR = "../../src/fluvial/serving/page/static/vendor";
const { packages } = JSON.parse(readFileSync("package-lock.json", "utf8"));

// What the page imports from each package. The bundler drops the rest.
const BUNDLES = {
  codemirror: {
    "@codemirror/autocomplete": ["acceptCompletion", "autocompletion", "closeBrackets", "closeBracketsKeymap", "ifNotIn", "insertBracket"],
    "@codemirror/commands": ["defaultKeymap", "history", "historyKeymap"],
    "@codemirror/lang-sql": ["SQLDialect", "keywordCompletionSource", "schemaCompletionSource"],
    "@codemirror/language": ["bracketMatching", "syntaxHighlighting"],
    "@codemirror/lint": ["setDiagnostics"],
    "@codemirror/state": ["Compartment"],
    "@codemirror/view": ["EditorView", "drawSelection", "keymap", "lineNumbers", "placeholder"],
    "@lezer/highlight": ["highlightCode", "tagHighlighter", "tags"],
  },
  dagre: { "@dagrejs/dagre": ["graphlib", "layout"] },
};

/** Write the licences of some packages and of all that they depend on. */
function writeLicences(folder, names) {
  const included = new Set(names);
  for (const name of included) {
    for (const dependency of Object.keys(packages[`node_modules/${name}`].dependencies ?? {})) included.add(dependency);
  }
  const texts = [...included].sort().map((name) => {
    const path = `node_modules/${name}`;
    return `== ${name} ${packages[path].version} ==\n\n${readFileSync(`${path}/LICENSE`, "utf8").trim()}\n`;
  });
  writeFileSync(`${VENDOR}/${folder}/LICENSE`, texts.join("\n"));
}

rmSync(VENDOR, { recursive: true, force: true });

for (const [folder, imports] of Object.entries(BUNDLES)) {
  const contents = Object.entries(imports).map(([name, members]) => `export { ${members} } from "${name}";`).join("\n");
  buildSync({
    stdin: { contents, resolveDir: "." },
    outfile: `${VENDOR}/${folder}/${folder}.min.js`,
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    legalComments: "none",
    banner: { js: "/*! Versions and licences: see LICENSE in this folder. */" },
  });
  writeLicences(folder, Object.keys(imports));
}

for (const file of ["uPlot.iife.min.js", "uPlot.min.css"]) cpSync(`node_modules/uplot/dist/${file}`, `${VENDOR}/uplot/${file}`);
writeLicences("uplot", ["uplot"]);
