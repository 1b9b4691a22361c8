"""Pipelines of a fault trial: copies of the shipped ones, with their own topics and tables."""

from dataclasses import dataclass, replace

from fluvial.base.formats.durations import MINUTE_MS, SECOND_MS
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.declare.windows import Hopping, Session
from fluvial.pipelines.shipped import (
    AUTHOR_SESSIONS,
    HASHTAG_COUNTS,
    HASHTAG_MINUTE,
    POSTS_BY_HASHTAG,
    SENSOR_MINUTE,
    TRENDING_HOUR,
)
from fluvial.stream_apps.declare.tables import Table


@dataclass(frozen=True)
class TrialPipelines:
    """The pipelines of a trial; ``readings`` and ``posts`` are their source topics."""

    pipelines: tuple[Pipeline, ...]
    readings: str
    posts: str | None

    @property
    def sources(self) -> list[str]:
        """The source topics."""
        return [self.readings, *([self.posts] if self.posts else [])]


def trial_pipelines(name: str, *, posts: bool) -> TrialPipelines:
    """Return pipelines with tumbling and hopping windows. ``posts`` adds session windows and two rekeyed topics."""
    readings = f"{name}.readings"
    minute = replace(SENSOR_MINUTE, source=readings, table=replace(SENSOR_MINUTE.table, name=f"{name}_minute"))
    hop = replace(
        minute,
        window=Hopping(5 * MINUTE_MS, MINUTE_MS),
        lateness_ms=30 * SECOND_MS,
        early_ms=MINUTE_MS,
        aggregates=("count", "sum", "mean", "first", "last"),
        table=Table(f"{name}_hop", ("sensor_id", "metric"), bucket="day"),
    )
    more = _of_posts(name) if posts else []
    return TrialPipelines((minute, hop, *more), readings, f"{name}.posts" if posts else None)


def _of_posts(name: str) -> list[Pipeline]:
    posts = f"{name}.posts"
    by_hashtag = replace(POSTS_BY_HASHTAG, source=posts, topic=f"{name}.by-hashtag")
    hashtags = replace(
        HASHTAG_MINUTE,
        source=by_hashtag.topic,
        upstream=(by_hashtag,),
        table=replace(HASHTAG_MINUTE.table, name=f"{name}_hashtag"),
    )
    counts = replace(HASHTAG_COUNTS, source=hashtags.result_topic, topic=f"{name}.counts")
    trending = replace(
        TRENDING_HOUR,
        source=counts.topic,
        upstream=(counts,),
        table=replace(TRENDING_HOUR.table, name=f"{name}_trending"),
    )
    sessions = replace(
        AUTHOR_SESSIONS,
        source=posts,
        window=Session(5 * MINUTE_MS),
        lateness_ms=MINUTE_MS,
        table=replace(AUTHOR_SESSIONS.table, name=f"{name}_sessions"),
    )
    return [hashtags, trending, sessions]
