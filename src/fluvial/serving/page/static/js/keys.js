// Keys of series in URLs: parts joined by commas, with commas and percent signs in them percent-encoded.

const encodePart = (part) => part.replaceAll("%", "%25").replaceAll(",", "%2C");

export const joinKey = (parts) => parts.map(encodePart).join(",");

export const splitKey = (text) =>
  text.split(",").map((part) => part.replaceAll(/%2c/gi, ",").replaceAll("%25", "%"));

const COLLATOR = new Intl.Collator("en", { numeric: true });
const NUMBER = /^-?\d+(\.\d+)?$/;

function compareParts(a, b) {
  // The collator knows neither signs nor fractions.
  const order = NUMBER.test(a) && NUMBER.test(b) ? a - b : NUMBER.test(b) - NUMBER.test(a);
  return order || COLLATOR.compare(a, b);
}

/** The order in which people expect keys: 2 before 10, and truck2 before truck10. */
export const compareKeys = (a, b) => a.reduce((order, part, i) => order || compareParts(part, b[i]), 0);

/** The key as shown to users. */
export const keyLabel = (parts) => (parts.length ? parts.map((part) => part || "(empty)").join(" · ") : "total");
