"""The applications that come with fluvial: SQL files over the built-in topics."""

from collections.abc import Mapping
from functools import cache
from pathlib import Path

from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, parse_sql

# The materialized views of each application. Every release has had the first two.
APPLICATIONS: Mapping[str, tuple[str, ...]] = {
    "iot": ("sensor_minute", "sensor_hour", "site_day", "sensor_latest"),
    "social": (
        "network_minute",
        "hashtag_minute",
        "hashtag_authors",
        "trending_hour",
        "hashtag_surprise",
        "trending_surprise",
        "author_sessions",
    ),
}


@cache
def load_shipped(application: str) -> Declaration:
    """Return the statements of one of the `APPLICATIONS`."""
    text = (Path(__file__).parents[1] / f"{application}.sql").read_text(encoding="utf-8")
    return parse_sql(SqlSource(f"<shipped {application}.sql>", text, origin="shipped"))
