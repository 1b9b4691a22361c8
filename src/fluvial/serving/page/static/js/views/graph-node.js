// What the page says about a node of the graph. `status` is the response of /v1/status.

import { h } from "../dom.js";
import { integer, plural, rate, short } from "../format.js";
import { link } from "../router.js";
import { sparkline } from "../spark.js";
import { quoteName } from "../sql/words.js";
import { duration } from "../time.js";

const KINDS = { rule: "alert rule", external: "external topic" };
const LATE_SECONDS = 60;

export const tag = (kind, text) => h("span", { class: `tag ${kind}` }, text);

// A long name wraps between its words.
const breakable = (name) => name.split(/(?<=[._])/).map((word) => [word, h("wbr")]);

/** The address of some rows of a stored table. */
export const rowsLink = (name) => link("sql", { sql: `SELECT *\nFROM ${quoteName(name)}\nLIMIT 100` });

/** The topic of a table also has marks and replaced rows, and that of a view has each change of a row. */
function countOf(node, topic, status) {
  const count = node.table ? status.stored_tables?.find(({ name }) => name === node.table)?.rows : topic.records;
  const noun = node.table ? "row" : node.kind === "view" ? "change" : "record";
  return count === undefined ? null : `${short(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** The content of a node's card. `rates` are the recent ones of its topic, and `inputs` the names of what it reads. */
export function describeNode(node, { status, rates, inputs }) {
  const topic = status.topics.find(({ name }) => name === node.topic);
  const address = { view: link("views", { table: node.name }), rule: link("alerts", { rule: node.name }) }[node.kind] ?? (node.table ? rowsLink(node.table) : null);
  const trace = rates.length > 2 && rates.some(Boolean) ? sparkline([...rates.entries()], { from: 0, to: rates.length - 1, step: 1, base: 0, width: 46, height: 14 }) : null;
  const isView = node.kind === "view";
  // Cassandra rounds up, so a single row has 1 MiB.
  const size = isView ? status.tables.find(({ name }) => name === node.name)?.mebibytes : null;
  const figures = topic ? [countOf(node, topic, status), topic.per_second ? rate(topic.per_second) : null, size > 1 ? `${integer(size)} MiB` : null] : [];
  return [
    h("p", { class: "heading" }, h(address ? "a" : "span", { class: "name", href: address }, breakable(node.table ?? node.name)), h("small", {}, node.table ? "table" : (KINDS[node.kind] ?? node.kind))),
    h("p", { class: "details" }, node.details),
    h("p", { class: "figures" }, h("span", {}, figures.filter(Boolean).join(" · ")), trace),
    h("p", { class: "notes" }, h("span", { class: "tags" }, statusTags(node, status)), isView ? h("button", { type: "button", "aria-haspopup": "dialog", "aria-label": `Show the SQL of ${node.name}` }, "Show SQL") : null),
    inputs.length ? h("p", { class: "inputs visually-hidden" }, `reads ${inputs.join(" and ")}`) : null,
  ];
}

/** The problems of a node, the most important first, and its lag. */
export function statusTags(node, status) {
  const ownTopics = [node.topic, `${node.topic}.source`];
  const deadLetters = ownTopics.reduce((sum, topic) => sum + (status.inspection.open_dead_letters[topic] ?? 0), 0);
  const isPaused = node.kind !== "view" && status.paused_inputs.some(({ topic, readers }) => ownTopics.includes(topic) || readers.includes(node.name));
  return [
    isPaused ? tag("bad", "paused") : null,
    status.topics.find(({ name }) => name === node.topic)?.under_replicated ? tag("warning", "under-replicated") : null,
    deadLetters ? tag("warning", plural(deadLetters, "dead letter")) : null,
    lagTags(node, status),
  ];
}

/** The state of a view, from an entry of `status.views`. */
export function healthTag({ state, behind_seconds: seconds }) {
  const delay = `${duration(1000 * Math.ceil(seconds))} behind`;
  if (state === "ok") return tag("ok", seconds ? `≤ ${delay}` : "up to date");
  if (state === "behind" && seconds) return tag("warning", delay);
  return tag({ paused: "bad", waiting: "" }[state] ?? "warning", state);
}

function lagTags(node, status) {
  if (node.kind === "view") {
    // Views share their topics, whose lag does not show that one of them is slow or paused.
    const health = status.views.find(({ view }) => view === node.name);
    return health ? healthTag(health) : tag("", "waiting for Kafka");
  }
  const groups = status.groups.filter((group) => group.role !== "sink" && node.reads.includes(group.topic));
  if (!groups.length) return null;
  const tags = [...Map.groupBy(groups, ({ role }) => role)].flatMap(([role, ofRole]) => {
    const { records, seconds } = totalLag(ofRole);
    if (ofRole[0].members === 0) return tag("warning", records ? `no ${role}, ${short(records)} waiting` : `no ${role}`);
    if (!records) return [];
    return seconds > LATE_SECONDS ? tag("warning", `${role} ${duration(1000 * seconds)} behind`) : tag("", `${role} ${short(records)} behind`);
  });
  return tags.length ? tags : tag("ok", "up to date");
}

/** The lag of a service in several topics. `seconds` is 0 if the age of the oldest unprocessed record could not be read in time. */
export const totalLag = (groups) => ({
  records: groups.reduce((sum, { lag }) => sum + lag, 0),
  seconds: Math.max(0, ...groups.map((group) => group.lag_seconds ?? 0)),
});
