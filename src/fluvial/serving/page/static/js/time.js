// Durations and times in milliseconds. URLs and requests have UTC; what users read and enter is in the chosen zone.

export const SECOND = 1000;
export const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;
export const YEAR = 365 * DAY;
const UNIT = { s: SECOND, m: MINUTE, h: HOUR, d: DAY, w: 7 * DAY, y: YEAR };

let zoneName = "UTC";
let offsetFormat = null;

/** The IANA name of the zone in which times are shown. */
export const zone = () => zoneName;

/** Throws a RangeError if the browser does not know the zone. */
export function useZone(name) {
  offsetFormat = name === "UTC" ? null : new Intl.DateTimeFormat("en-GB", { timeZone: name, timeZoneName: "longOffset" });
  zoneName = name;
}

function offsetAt(ms) {
  const parts = offsetFormat && /GMT([+−-])(\d\d):(\d\d)(?::(\d\d))?/.exec(offsetFormat.format(ms));
  return parts ? (parts[1] === "+" ? 1 : -1) * (parts[2] * HOUR + parts[3] * MINUTE + (parts[4] ?? 0) * SECOND) : 0;
}

/** The time whose UTC fields are what a clock in the zone shows. */
export const toWall = (ms) => ms + offsetAt(ms);

/** The reverse of `toWall`. Of a repeated hour it takes the first; a skipped one moves forward. */
export function fromWall(wall) {
  const [before, after] = [wall - DAY, wall + DAY].map((near) => wall - offsetAt(near));
  return toWall(before) === wall || toWall(after) !== wall ? before : after;
}

/** "6h" → milliseconds, null if invalid. */
export function parseSpan(text) {
  const parts = /^(\d{1,6})([smhdwy])$/.exec(text ?? "");
  return parts && Number(parts[1]) > 0 ? Number(parts[1]) * UNIT[parts[2]] : null;
}

/** "15m" → "15 min". */
export const spanLabel = (text) => text.replace(/\D/, (unit) => ` ${unit === "m" ? "min" : unit}`);

/** RFC 3339, for URLs and the API; whole seconds have no fraction. */
export const rfc3339 = (ms) => new Date(ms).toISOString().replace(".000Z", "Z");

/** RFC 3339 or "2026-03-01", "2026-03-01 12:00"; null if invalid. `locate` converts a time without a zone; by default it is UTC. */
export function parseInstant(text, locate = (ms) => ms) {
  const parts = /^(\d{4}-\d{2}-\d{2})(?:[T ](\d{2}:\d{2}(?::\d{2}(?:\.\d{1,9})?)?)?)?\s*(Z|UTC|[+-]\d{2}:\d{2})?$/i.exec(
    (text ?? "").trim(),
  );
  if (!parts) return null;
  const offset = !parts[3] || /^(z|utc)$/i.test(parts[3]) ? "Z" : parts[3];
  const ms = Date.parse(`${parts[1]}T${parts[2] ?? "00:00"}${offset}`);
  // Browsers take 31 February for a day in March.
  if (Number.isNaN(ms) || !new Date(parts[1]).toISOString().startsWith(parts[1])) return null;
  return parts[3] ? ms : locate(ms);
}

/** Epoch milliseconds of a time from the API, which is RFC 3339 or milliseconds; NaN without one. */
export const millis = (time) => (typeof time === "number" ? time : Date.parse(time));

/** "2026-03-01 12:00:07", without seconds if they are zero; the caller adds the zone. */
export function instant(ms) {
  const wall = toWall(ms);
  const [date, clock] = new Date(wall).toISOString().split("T");
  return `${date} ${clock.slice(0, wall % MINUTE === 0 ? 5 : wall % SECOND === 0 ? 8 : 12)}`;
}

export const clockTime = (ms) => new Date(toWall(ms)).toISOString().slice(11, 19);

/** A duration in its two largest units: "3 d 4 h", "1 h 5 min", "12 s". */
export function duration(ms) {
  if (ms < SECOND) return `${Math.max(0, Math.round(ms))} ms`;
  const units = [
    ["d", DAY],
    ["h", HOUR],
    ["min", MINUTE],
    ["s", SECOND],
  ];
  const at = units.findIndex(([, size]) => ms >= size);
  const [name, size] = units[at];
  const count = Math.floor(ms / size);
  const rest = at + 1 < units.length ? Math.floor((ms % size) / units[at + 1][1]) : 0;
  return rest && count < 100 ? `${count} ${name} ${rest} ${units[at + 1][0]}` : `${count} ${name}`;
}
