// The page's own figures, such as counts and the labels of axes. Values of columns are written by values.js.

const integers = new Intl.NumberFormat("en-GB", { maximumFractionDigits: 0 });
const sign = (text) => text.replace("-", "−");

export const integer = (n) => (n === null || n === undefined ? "–" : sign(integers.format(n)));

export const fixed = (n, places) =>
  sign(n.toLocaleString("en-GB", { minimumFractionDigits: places, maximumFractionDigits: places }));

/** The label of a tick: six significant digits, but never fewer than two decimals. */
export function number(n) {
  if (n === null || n === undefined) return "–";
  const size = Math.abs(n);
  if (size !== 0 && (size >= 1e12 || size < 1e-4)) return sign(n.toExponential(3));
  return sign(
    n.toLocaleString("en-GB", { maximumSignificantDigits: 6, maximumFractionDigits: 2, roundingPriority: "morePrecision" }),
  );
}

/** 1234567 → "1.23 M": for tiles, with the exact number in a title. */
export function short(n) {
  if (n === null || n === undefined) return "–";
  // Rounded first, so that 999,700 becomes 1.00 M instead of 1000 k.
  if (Math.abs(n) >= 1e4) n = Number(n.toPrecision(3));
  for (const [size, unit] of [
    [1e12, "T"],
    [1e9, "G"],
    [1e6, "M"],
    [1e4, "k"],
  ]) {
    if (Math.abs(n) >= size) return sign(`${(unit === "k" ? n / 1e3 : n / size).toPrecision(3)} ${unit}`);
  }
  return Number.isInteger(n) ? integer(n) : sign(n.toPrecision(3));
}

export const rate = (perSecond) =>
  perSecond === null || perSecond === undefined
    ? "–"
    : `${short(perSecond < 10 ? Number(perSecond.toPrecision(2)) : Math.round(perSecond))}/s`;

export const plural = (n, word, words = `${word}s`) => `${integer(n)} ${n === 1 ? word : words}`;
