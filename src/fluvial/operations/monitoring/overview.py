"""A single look at a deployment, for ``fluvial status``. What cannot be read is a problem, and hides nothing else."""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from fluvial.errors import FluvialError
from fluvial.operations.monitoring.observations import PipelineView, Problem, ServerView
from fluvial.operations.monitoring.problems import assess, join_names
from fluvial.operations.monitoring.servers import (
    ANSWER_TIMEOUT_SECONDS,
    SERVER_NAMES,
    TIMEOUT_SECONDS,
    CassandraStatus,
    NotAnswering,
    Status,
)
from fluvial.settings import Settings


def read_overview(settings: Settings, status: Status, stopped_servers: Sequence[str]) -> PipelineView:
    """Return the assessed state. ``stopped_servers`` are processes of the local cluster. Blocking."""
    view = PipelineView(time.time_ns() // 1_000_000, None, (), (), (), (), (), (), (), ())
    warnings: list[str] = []
    if not isinstance(status.kafka, NotAnswering):
        try:
            view, warnings = _read_deployment(settings, status)
        except FluvialError as error:
            warnings = [f"tables and views are not shown: {error}"]
    view = assess(replace(view, servers=tuple(_describe_servers(status))))
    problems = [*view.problems, *map(Problem, warnings)]
    if stopped_servers:
        problems.insert(0, Problem(f"stopped on this machine: {join_names(stopped_servers)}; run fluvial up", "error"))
    return replace(view, problems=tuple(problems))


def has_stored_tables(settings: Settings, status: Status) -> bool:
    """Return whether SQL tables are deployed, without loading declarations."""
    topics = () if isinstance(status.kafka, NotAnswering) else status.kafka.topics
    segments = settings.kafka.topic(f"{settings.worker.group}.checkpoints.segments")
    return any(topic.name == segments for topic in topics)


def _read_deployment(settings: Settings, status: Status) -> tuple[PipelineView, list[str]]:
    """Return the state of what is declared, and warnings about what is not."""
    # These load numba, which a report of stopped servers should not wait for.
    from fluvial.operations.monitoring.pipeline import PipelineObserver
    from fluvial.operations.monitoring.stored_tables import read_left_out_tables
    from fluvial.stream_apps.loading import load_catalog

    catalog = load_catalog(settings)
    with closing(PipelineObserver(settings, catalog, timeout_seconds=TIMEOUT_SECONDS)) as observer:
        view = observer.observe_once()
    if has_stored_tables(settings, status) and (tables := read_left_out_tables(settings, catalog)):
        remedy = "check worker.declarations, or run fluvial apply --drop-removed"
        return view, [f"some stored tables are not declared ({join_names(tables)}): {remedy}"]
    if not view.groups and not view.freshness:
        return view, ["nothing is deployed: run fluvial up FILE.sql, or fluvial init"]
    return view, []


def _describe_servers(status: Status) -> Iterator[ServerView]:
    for name, answer in zip(SERVER_NAMES, (status.kafka, status.registry, status.cassandra), strict=True):
        is_slow = name in status.slow_servers
        nodes = answer.nodes if isinstance(answer, CassandraStatus) else ()
        if isinstance(answer, NotAnswering):
            yield ServerView(name, False, answer.reason, is_slow)
        elif down := [node.address for node in nodes if not node.up]:
            yield ServerView(name, False, f"{len(nodes) - len(down)} of {len(nodes)} nodes up, down: {', '.join(down)}")
        else:
            yield ServerView(
                name, True, f"its answer took over {ANSWER_TIMEOUT_SECONDS:g} s" if is_slow else "", is_slow
            )
