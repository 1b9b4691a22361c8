// Earlier statements, the newest first. They are only stored in the browser.

import { apiKey, onNewKey } from "../api.js";

const ITEM = "fluvial-statements";
const MOST_STATEMENTS = 50;

// Statements can contain personal data, so those of an API key are forgotten with the key.
const storage = () => (apiKey() ? sessionStorage : localStorage);
onNewKey(() => apiKey() && clearHistory());

export function readHistory() {
  try {
    return JSON.parse(storage().getItem(ITEM) ?? "[]").filter((sql) => typeof sql === "string");
  } catch {
    return [];
  }
}

function writeHistory(statements) {
  try {
    storage().setItem(ITEM, JSON.stringify(statements));
  } catch {
    // Storage is full or not available: statements run without being listed.
  }
}

export const addToHistory = (sql) => writeHistory([...new Set([sql, ...readHistory()])].slice(0, MOST_STATEMENTS));

export const clearHistory = () => writeHistory([]);
