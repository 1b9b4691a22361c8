// Client of the API: returns JSON, or throws a Problem with the next step (RFC 9457).

const KEY = "fluvial-api-key";
const forgetting = [];

/** Call `forget` when the API key changes, so that data of one key are not shown to the next. */
export const onNewKey = (forget) => forgetting.push(forget);

export class Problem extends Error {
  constructor(status, title, detail, hint) {
    super(detail || title);
    Object.assign(this, { status, title, detail, hint });
  }
}

// Stored for this tab only, so that the key does not remain on a shared machine.
export const apiKey = () => {
  try {
    return sessionStorage.getItem(KEY) ?? "";
  } catch {
    return "";
  }
};

export function useApiKey(key) {
  forgetting.forEach((forget) => forget());
  try {
    if (key) sessionStorage.setItem(KEY, key);
    else sessionStorage.removeItem(KEY);
  } catch {
    // Storage is not available: the key has to be entered again.
  }
}

/** Path with a query string. Lists repeat their parameter; empty values are omitted, except for keys. */
export function address(path, params = {}) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) {
    for (const one of Array.isArray(value) ? value : [value]) {
      if (one !== null && one !== undefined && (one !== "" || name === "key")) search.append(name, one);
    }
  }
  const text = search.toString().replaceAll("%2C", ",").replaceAll("%3A", ":");
  return text ? `${path}?${text}` : path;
}

/** Fetch with the API key, if there is one; with `json`, post it. Throws a Problem unless the request succeeds. */
export async function ask(url, { accept = "application/json", signal, json } = {}) {
  const key = apiKey();
  const sent = { Accept: accept };
  if (key) sent.Authorization = `Bearer ${key}`;
  const request = json ? { method: "POST", body: JSON.stringify(json) } : {};
  if (json) sent["Content-Type"] = "application/json";
  const response = await fetch(url, { ...request, headers: sent, signal }).catch(reportSilence);
  if (!response.ok) throw await problemOf(response);
  return response;
}

function reportSilence(error) {
  if (error.name === "AbortError" || error instanceof Problem) throw error;
  throw new Problem(
    0,
    "The API does not respond",
    `${location.origin} cannot be reached.`,
    "Check that `fluvial api` is running.",
  );
}

/** Whether a failure is one of the servers or the network, so that it is worth repeating an expensive request unchanged. */
export const mayPassByItself = ({ status }) => [0, 429, 502, 503, 504].includes(status);

async function problemOf(response) {
  const type = response.headers.get("content-type") ?? "";
  const body = type.includes("json") ? await response.json().catch(() => ({})) : {};
  const title = body.title ?? (response.statusText || `Status ${response.status}`);
  const wait = response.headers.get("retry-after");
  return Object.assign(
    new Problem(response.status, title, body.detail ?? "", body.next ?? (wait ? `Try again in ${wait} s.` : "")),
    { estimate: body.estimate, position: body.position },
  );
}

// A connection can die without a sign. Then only another request gets a response.
const LONGEST_WAIT_MS = 120_000;

export async function getJson(path, params, signal) {
  const limited = AbortSignal.any([AbortSignal.timeout(LONGEST_WAIT_MS), ...(signal ? [signal] : [])]);
  return (await ask(address(path, params), { signal: limited })).json().catch(reportSilence);
}

/** The response of /v1/query, with numbers as texts. */
export const query = (params, signal) => getJson("/v1/query", { ...params, values: "text" }, signal);

/** The response of /v1/sql, with numbers as texts. */
export const runSql = async (request, signal) =>
  (await ask("/v1/sql", { json: { ...request, values: "text" }, signal })).json().catch(reportSilence);

const MAX_PAGES = 100;

/** Rows of many keys as columns: {table, series: [{key, columns}]}, combined from all pages. */
export async function queryColumns(params, signal) {
  let answer = null;
  let cursor = null;
  for (let page = 0; page < MAX_PAGES; page += 1) {
    const part = await getJson("/v1/query", { ...params, format: "columns", cursor }, signal);
    answer = answer ? joined(answer, part) : part;
    cursor = part.next;
    if (!cursor) return answer;
  }
  throw new Problem(
    0,
    "Too many rows",
    `This range has too many rows of ${params.table} for a chart.`,
    "Choose a shorter range, fewer series or a coarser resolution.",
  );
}

function joined(answer, part) {
  for (const series of part.series) {
    const same = answer.series.find((s) => s.key.length === series.key.length && s.key.every((k, i) => k === series.key[i]));
    if (!same) answer.series.push(series);
    else
      for (const [name, values] of Object.entries(series.columns)) same.columns[name] = (same.columns[name] ?? []).concat(values);
  }
  return answer;
}

/** Rows of some keys as objects, from all pages, until there are `most`. */
export async function queryRows(params, signal, most = 20_000) {
  const rows = [];
  let cursor = null;
  do {
    const part = await query({ ...params, cursor }, signal);
    rows.push(...part.rows);
    cursor = part.next;
  } while (cursor && rows.length < most);
  return rows;
}
