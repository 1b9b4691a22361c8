// Keys of series in URLs: parts joined by commas, with commas and percent signs in them percent-encoded.

const encodePart = (part) => part.replaceAll("%", "%25").replaceAll(",", "%2C");

export const joinKey = (parts) => parts.map(encodePart).join(",");

export const splitKey = (text) =>
  text.split(",").map((part) => part.replaceAll(/%2c/gi, ",").replaceAll("%25", "%"));

/** The key as shown to users. */
export const keyLabel = (parts) => (parts.length ? parts.map((part) => part || "(empty)").join(" · ") : "total");
