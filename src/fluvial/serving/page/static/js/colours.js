// Colours of series: eight, in the order of selection, with different values for the light and dark theme.

import { token } from "./theme.js";

const SERIES = 8;

/** Map from joined key to colour. It reads the current theme at each call. */
export function seriesColours(keys) {
  const of = (joined) => token(`series-${(keys.indexOf(joined) % SERIES) + 1}`);
  return { get: of };
}
