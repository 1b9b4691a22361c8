"""The built-in topics without the shipped views, which take seconds to plan and which producers do not need."""

from functools import cache

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog

# A built-in topic is only declared if a view reads it.
SQL = """
CREATE MATERIALIZED VIEW sensor_ids AS SELECT sensor_id, count(*) AS n FROM iot_readings GROUP BY ALL;
CREATE MATERIALIZED VIEW post_ids AS SELECT post_id, count(*) AS n FROM social_posts GROUP BY ALL;
CREATE MATERIALIZED VIEW deleted_ids AS SELECT post_id, count(*) AS n FROM social_deletions GROUP BY ALL;
"""


@cache
def built_in_catalog() -> Catalog:
    return Catalog([Declaration.from_sql(SQL)])
