// Shared links to the views that the page had for single shipped tables.

import { joinKey } from "./keys.js";

const VIEWS = {
  sensors: (params) => ({ table: params.get("table")?.replace("sensor:auto", "") || "sensor_minute", key: params.getAll("key") }),
  sites: (params) => ({ table: "site_day", key: params.getAll("site") }),
  sessions: (params) => ({ table: "author_sessions", key: params.getAll("author") }),
  hashtags: (params) => {
    const [networks, tag] = [params.getAll("network"), params.get("tag")];
    return tag === null ? { table: "trending_hour", key: networks } : { table: "hashtag_minute", key: networks.map((network) => joinKey([network, tag])) };
  },
};

/** The parameters of the view "tables" that shows the same; null for any other view. */
export function formerAddress(view, params) {
  if (!Object.hasOwn(VIEWS, view)) return null;
  return { ...VIEWS[view](params), span: params.get("span"), from: params.get("from"), to: params.get("to") };
}
