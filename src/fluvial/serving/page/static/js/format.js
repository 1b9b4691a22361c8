// Number formats: grouped digits, a real minus sign, and only significant digits.

const integers = new Intl.NumberFormat("en-GB", { maximumFractionDigits: 0 });
const sign = (text) => text.replace("-", "−");

export const integer = (n) => (n === null || n === undefined ? "–" : sign(integers.format(n)));

export const fixed = (n, places) => sign(n.toLocaleString("en-GB", { minimumFractionDigits: places, maximumFractionDigits: places }));

/** Six significant digits unless others are asked for, but never fewer than two decimals; very large and very small ones as powers of ten. */
export function number(n, digits = 6) {
  if (n === null || n === undefined || Number.isNaN(n)) return "–";
  const size = Math.abs(n);
  if (size !== 0 && (size >= 1e12 || size < 1e-4)) return sign(n.toExponential(digits - 3)).replace("e+", " × 10^").replace(/e[−-]/, " × 10^−");
  return sign(n.toLocaleString("en-GB", { maximumSignificantDigits: digits, maximumFractionDigits: 2, roundingPriority: "morePrecision" }));
}

/** 1234567 → "1.23 M": for tiles, with the exact number in a title. */
export function short(n) {
  if (n === null || n === undefined) return "–";
  // Rounded first, so that 999,700 becomes 1.00 M instead of 1000 k.
  if (Math.abs(n) >= 1e4) n = Number(n.toPrecision(3));
  for (const [size, unit] of [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e4, "k"]]) {
    if (Math.abs(n) >= size) return sign(`${(unit === "k" ? n / 1e3 : n / size).toPrecision(3)} ${unit}`);
  }
  return Number.isInteger(n) ? integer(n) : sign(n.toPrecision(3));
}

export const rate = (perSecond) =>
  perSecond === null || perSecond === undefined ? "–" : `${short(perSecond < 10 ? Number(perSecond.toPrecision(2)) : Math.round(perSecond))}/s`;

export const plural = (n, word, words = `${word}s`) => `${integer(n)} ${n === 1 ? word : words}`;
