"""A completed import of posts in the actual rekeying stages: the partition ticks close all windows."""

from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import longs, repeat_text, spans_from_strings, string_lists
from fluvial.base.formats.columnar.records import Column, EventColumns, take
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.transport.partitioner import partition_for
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.copy.repartition import EventRepartition, RowRepartition
from fluvial.pipelines.shipped import HASHTAG_COUNTS, POSTS_BY_HASHTAG, POSTS_BY_NETWORK
from fluvial.pipelines.tasks.completion import completion_ticks
from fluvial.producers.ticks import NO_TICK
from fluvial.settings.clients import DEFAULT_CLIENTS
from fluvial.stream_apps.worker.operators.batch import EVENT, PARTITION_TICK, StageBatch
from fluvial.stream_apps.worker.operators.protocol import Copies, Flow, StageOutput
from support.shipped import AUTHOR_SESSIONS, HASHTAG_MINUTE, NETWORK_MINUTE, PIPELINES, TRENDING_HOUR

PARTITIONS = 3
POSTS = st.lists(
    st.tuples(st.sampled_from("abcdef"), st.integers(-3 * HOUR_MS, 3 * HOUR_MS), st.lists(st.sampled_from("xyz"))),
    min_size=1,
    max_size=10,
)
Post = tuple[str, int, list[str]]


def topic_of(posts: Sequence[Post], number: int, tick: int | None) -> StageBatch:
    """Return one partition of social.posts: its posts, then its tick."""
    rows = [*posts, ("", 0, [])]
    columns: dict[str, Column] = {
        "post_id": spans_from_strings([f"{number}-{i}" for i in range(len(rows))]),
        "author_id": spans_from_strings([author for author, _, _ in rows]),
        "network": repeat_text("n", len(rows)),
        "event_time": longs([t for _, t, _ in rows]),
        "hashtags": string_lists([tags for _, _, tags in rows]),
    }
    kinds = [EVENT] * len(posts) + [PARTITION_TICK]
    whole = _batch(columns, kinds, [0] * len(posts) + [tick or 0], [-1] * len(rows))
    return whole if tick is not None else _head(whole, len(posts))


def copies_of(operator, batch: StageBatch, aggregated=None) -> list[Copies]:
    records = SimpleNamespace(timestamp=np.array([3 * HOUR_MS]), next_offset=len(batch))
    flow = Flow(records, batch, 0, StageOutput(), aggregated)
    operator.process(flow)
    return flow.output.rekeyed


def copier(kind, rekey: Rekey, partition: int):
    event_time = "event_time" if kind is EventRepartition else "window_start"
    return kind(rekey, event_time=event_time, partition=partition, generation=0)


def rekeyed_topic(parts: Sequence[Copies]) -> list[StageBatch]:
    """Return a rekeyed topic with one partition: the records of each upstream partition, then its announcement."""
    batches = []
    for part in parts:
        if part.columns:
            n = len(part.columns["upstream_offset"])
            batches.append(_batch(dict(part.columns), [EVENT] * n, [0] * n, [-1] * n))
        if part.watermark is not None:
            blank = {name: repeat_text("", 1) for name in ("network", "author_id", "post_id", "hashtag")}
            blank |= {name: longs([0]) for name in ("event_time", "window_start", "count")}
            batches.append(_batch(blank, [PARTITION_TICK], [part.watermark], [part.partition]))
    return batches


def open_after(posts: Sequence[Post], earlier: int) -> dict[str, int]:
    """Return the number of open windows per stage after an import with ticks that are ``earlier`` ms too early."""
    authors = spans_from_strings([a for a, _, _ in posts])
    at = partition_for(authors, PARTITIONS)
    latest: dict[str, int] = {}
    for author, t, _ in posts:
        latest[author] = max(t, latest.get(author, t))
    ticks = completion_ticks(
        spans_from_strings(list(latest)),
        np.array(list(latest.values())),
        "social.posts",
        PIPELINES,
        PARTITIONS,
        DEFAULT_CLIENTS.now_ms(),
    ).partition_instant
    topics = []
    for p in range(PARTITIONS):
        own = [post for post, partition in zip(posts, at, strict=True) if partition == p]
        topics.append(topic_of(own, p, None if ticks[p] == NO_TICK else int(ticks[p]) - earlier))
    left = {}
    sessions = [Aggregation(AUTHOR_SESSIONS, partition=p) for p in range(PARTITIONS)]
    for stage, batch in zip(sessions, topics, strict=True):
        stage.process(batch)
    left["author_sessions"] = sum(s.windows.open_windows for s in sessions)
    left["network_minute"] = _rekeyed_stage(NETWORK_MINUTE, POSTS_BY_NETWORK, topics)[0].windows.open_windows
    minutes, forwarded = _rekeyed_stage(HASHTAG_MINUTE, POSTS_BY_HASHTAG, topics)
    left["hashtag_minute"] = minutes.windows.open_windows
    trending = Aggregation(TRENDING_HOUR, partition=0, upstream_partitions=1)
    for batch in rekeyed_topic(forwarded):
        trending.process(batch)
    left["trending_hour"] = trending.windows.open_windows
    return left


def _rekeyed_stage(pipeline: Pipeline, rekey: Rekey, topics: Sequence[StageBatch]) -> tuple[Aggregation, list[Copies]]:
    sent = [c for p, batch in enumerate(topics) for c in copies_of(copier(EventRepartition, rekey, p), batch)]
    stage = Aggregation(pipeline, partition=0, upstream_partitions=PARTITIONS)
    forward = copier(RowRepartition, HASHTAG_COUNTS, 0) if pipeline is HASHTAG_MINUTE else None
    forwarded = []
    for batch in rekeyed_topic(sent):
        aggregated = stage.process(batch)
        if forward is not None:
            forwarded += copies_of(forward, batch, aggregated)
    return stage, forwarded


@given(POSTS)
def test_no_window_of_any_stage_is_open_after_the_ticks(posts: list[Post]) -> None:
    assert open_after(posts, 0) == dict.fromkeys(
        ["author_sessions", "network_minute", "hashtag_minute", "trending_hour"], 0
    )


@pytest.mark.parametrize(
    ("minute", "left_open"),
    [(30, {"author_sessions", "trending_hour"}), (59, {"author_sessions", "network_minute", "hashtag_minute"})],
)
def test_some_window_is_open_if_the_ticks_are_a_millisecond_earlier(minute: int, left_open: set[str]) -> None:
    left = open_after([("a", minute * MINUTE_MS, ["x"])], 1)
    assert {name for name, windows in left.items() if windows} == left_open


def _batch(columns: dict[str, Column], kinds: list[int], ticks: list[int], upstream: list[int]) -> StageBatch:
    kind = np.array(kinds, np.uint8)
    n = len(kind)
    events = EventColumns(columns, kind == EVENT, ())
    authors = repeat_text(None, n)
    return StageBatch(kind, np.arange(n), np.array(ticks, np.int64), authors, np.array(upstream, np.int64), events)


def _head(batch: StageBatch, n: int) -> StageBatch:
    rows = np.arange(n)
    columns = {name: take(c, rows) for name, c in batch.events.columns.items()}
    events = EventColumns(columns, batch.events.ok[:n], ())
    return StageBatch(
        batch.kind[:n], batch.offset[:n], batch.tick[:n], batch.record_key.take(rows), batch.upstream[:n], events
    )
