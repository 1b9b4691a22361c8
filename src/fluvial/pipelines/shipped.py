"""The shipped pipelines; docs/pipelines.md shows how to declare others."""

from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.pipelines.aggregates import Distinct, Last, Max, Sum, Surprise, Top
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.declare.windows import Latest, Session, Tumbling
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.topics import POSTS, READINGS

NUMERIC = ("count", "sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99")

SENSOR_MINUTE = Pipeline(
    source=READINGS,
    event=READINGS.event,
    key=("sensor_id", "metric"),
    window=Tumbling(MINUTE_MS),
    lateness_ms=MINUTE_MS,
    early_ms=20 * SECOND_MS,
    identity=("sequence", "value"),
    value="value",
    aggregates=NUMERIC,
    table=Table("sensor_minute", ("sensor_id", "metric"), bucket="day"),
)

SENSOR_HOUR = Pipeline(
    source=READINGS,
    event=READINGS.event,
    key=("sensor_id", "metric"),
    window=Tumbling(HOUR_MS),
    lateness_ms=MINUTE_MS,
    early_ms=5 * MINUTE_MS,
    identity=("sequence", "value"),
    value="value",
    aggregates=NUMERIC,
    table=Table("sensor_hour", ("sensor_id", "metric"), bucket="month"),
)

# The current day of each sensor, by site. The identities of a whole day would take about 100 MB per thousand sensors. It keeps
# those of an hour, so it accepts every reading that `SENSOR_HOUR` accepts; older ones are late in both, and are repaired.
SITE_DAY = Pipeline(
    source=READINGS,
    event=READINGS.event,
    key=("site", "sensor_id", "metric"),
    window=Tumbling(DAY_MS),
    lateness_ms=MINUTE_MS,
    idle_timeout_ms=2 * DAY_MS,
    early_ms=HOUR_MS,
    closed_by="time",
    identity=("sequence", "value"),
    identity_ms=HOUR_MS,
    value="value",
    aggregates=("count", "sum", "mean", "min", "max", "first", "last", "stddev"),
    table=Table("site_day", ("site",), bucket="day", clustering=("sensor_id", "metric")),
)

SENSOR_LATEST = Pipeline(
    source=READINGS,
    event=READINGS.event,
    key=("sensor_id", "metric"),
    window=Latest(),
    identity=("sequence", "value"),
    aggregates={"value": Last("value"), "unit": Last("unit"), "site": Last("site")},
    table="sensor_latest",
)

# The planner could repartition the posts itself. These declarations keep the released names and schemas of the topics.
POSTS_BY_NETWORK = Rekey(
    source=POSTS,
    topic="fluvial.posts-by-network",
    event="fluvial.social.NetworkPost",
    fields=("network", "author_id", "post_id", "event_time"),
    key=("network",),
)

NETWORK_MINUTE = Pipeline(
    source=POSTS_BY_NETWORK.topic,
    event=POSTS_BY_NETWORK.event,
    upstream=(POSTS_BY_NETWORK,),
    key=("network",),
    window=Tumbling(MINUTE_MS),
    time="partition",
    identity=("post_id",),
    identity_has_time=False,
    distinct="author_id",
    aggregates=("count", "distinct"),
    table=Table("network_minute", ("network",), bucket="day"),
)

POSTS_BY_HASHTAG = Rekey(
    source=POSTS,
    topic="fluvial.posts-by-hashtag",
    event="fluvial.social.HashtagPost",
    fields=("network", "author_id", "post_id", "event_time"),
    explode="hashtags",
    explode_as="hashtag",
    key=("network", "hashtag"),
)

HASHTAG_MINUTE = Pipeline(
    source=POSTS_BY_HASHTAG.topic,
    event=POSTS_BY_HASHTAG.event,
    upstream=(POSTS_BY_HASHTAG,),
    key=("network", "hashtag"),
    window=Tumbling(MINUTE_MS),
    time="partition",
    identity=("post_id",),
    identity_has_time=False,
    distinct="author_id",
    aggregates=("count", "distinct"),
    table=Table("hashtag_minute", ("network", "hashtag"), bucket="day"),
)

HASHTAG_COUNTS = Rekey(
    source=HASHTAG_MINUTE,
    topic="fluvial.hashtag-counts",
    event="fluvial.social.HashtagCount",
    fields=("network", "hashtag", "window_start", "count"),
    key=("network",),
)

TRENDING_HOUR = Pipeline(
    source=HASHTAG_COUNTS.topic,
    event=HASHTAG_COUNTS.event,
    upstream=(HASHTAG_COUNTS,),
    key=("network",),
    event_time="window_start",
    window=Tumbling(HOUR_MS),
    time="partition",
    # Upstream partitions announce how far their counts are final, so none can be late.
    lateness_ms=0,
    early_ms=MINUTE_MS,
    # A row that is forwarded again after a restart is recognised by its hashtag and minute.
    identity=("hashtag",),
    value="count",
    top="hashtag",
    top_k=20,
    aggregates=("sum", "top"),
    table=Table("trending_hour", ("network",), bucket="month"),
)

# Trends by surprise. Authors instead of posts count, so that one account makes no trend; and they are compared with the
# hashtag's own past, so that a permanently popular one makes none either.
HASHTAG_AUTHORS = Pipeline(
    source=HASHTAG_MINUTE,
    key=("network", "hashtag"),
    window=Tumbling(HOUR_MS),
    early_ms=0,
    aggregates={"posts": Sum("count"), "authors": Distinct("distinct")},
    table="hashtag_authors",
)

HASHTAG_SURPRISE = Pipeline(
    source=HASHTAG_AUTHORS,
    key=("network", "hashtag"),
    window=Tumbling(HOUR_MS),
    aggregates={"surprise": Surprise("authors")},
    table="hashtag_surprise",
)

# Chance rarely exceeds three standard deviations. A new hashtag needs three authors for it.
LEAST_SURPRISE = 3

TRENDING_SURPRISE = Pipeline(
    source=HASHTAG_SURPRISE,
    key="network",
    window=Tumbling(HOUR_MS),
    aggregates={"top": Top("hashtag", 20, by=Max("surprise"), where=lambda rows: rows["surprise"] >= LEAST_SURPRISE)},
    table="trending_surprise",
)

AUTHOR_SESSIONS = Pipeline(
    source=POSTS,
    event=POSTS.event,
    key=("author_id",),
    window=Session(30 * MINUTE_MS),
    time="partition",
    lateness_ms=5 * MINUTE_MS,
    idle_timeout_ms=DAY_MS,
    early_ms=MINUTE_MS,
    identity=("post_id",),
    identity_has_time=False,
    aggregates=("count",),
    table=Table("author_sessions", ("author_id",), bucket="month"),
)

DECLARATION = Declaration(
    pipelines=(
        SENSOR_MINUTE,
        SENSOR_HOUR,
        SITE_DAY,
        SENSOR_LATEST,
        NETWORK_MINUTE,
        HASHTAG_MINUTE,
        TRENDING_HOUR,
        HASHTAG_AUTHORS,
        HASHTAG_SURPRISE,
        TRENDING_SURPRISE,
        AUTHOR_SESSIONS,
    )
)
