"""The highest rate of likes that ``social.sql`` sustains after its history, in fluvial, Flink SQL and Pathway."""

import asyncio
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import environments
import flink_sql
import load
import nexmark_rows
import pathway_topics
import processes
from application import Application, PrepareEncoder, open_application, prepare_encoder
from application_live import (
    LONGEST_DELAY,
    Counters,
    LiveRun,
    MissingProbeError,
    Traffic,
    open_counters,
)
from application_rows import check_topics
from application_workloads import open_workload
from bench import Bench, Result
from processes import MeasuredFailedError, Service
from rate_search import list_falling_rates, search_rate
from social_input import SocialInput
from topic_counters import DecodeRow, TopicCounter, follow_topic, prepare_avro_decoder

from fluvial.stream_apps.plan.views.results import view_schema

APPLICATION = "social"
MAX_P99_MS = 5_000
LAG = "30 seconds"
MAX_P99_MS_WITH_LAG = 40_000
FIRST_RATE = 4_000
# These are shares of the full trial's duration.
SEARCH_SHARE = 0.1
WARM_UP_SHARE = 0.02
QUIET_SECONDS = 10
BACKLOG_PATIENCE_SECONDS = 3_600
# With the usual 2 s, Flink's buffers alone would take most of the allowed delay.
FLINK_SETTINGS = {"table.exec.mini-batch.allow-latency": "1 s"}
PATHWAY_SETTINGS = {"PATHWAY_THREADS": "2"}
MEDIAN = "median delay of the slowest view, ms"
P99 = "99th percentile of the slowest view, ms"
ROW_COST = "CPU time of Cassandra for a changed row, µs"


@dataclass(frozen=True, slots=True)
class LiveSystem:
    """A running program that has processed the history. ``check_rows`` compares all rows with SQL, and counts them."""

    application: Application
    service: Service
    counters: Counters
    result_topics: Sequence[str]
    check_rows: Callable[[], int]
    max_p99_ms: int = MAX_P99_MS


StartSystem = Callable[[Bench], AbstractContextManager[LiveSystem]]


def measure_rate(start_system: StartSystem, bench: Bench) -> Result:
    """Estimate the rate with short trials, and lower it until a new deployment passes a full trial."""
    seconds = bench.sizes.rate_seconds
    for rate in list_falling_rates(bench.sizes.first_rate or _estimate_rate(start_system, bench)):
        with start_system(bench) as system:
            earlier_rows = sum(_count_records(system.application, system.result_topics))
            with bench.server_usage() as usage:
                has_failed = partial(_has_failed, seconds, system.max_p99_ms)
                run = _try_rate(bench, system, Traffic(rate, seconds, has_failed=has_failed))
                if run is None:
                    continue
                _wait_until_quiet(system.application, system.service, system.result_topics)
            changed_rows = sum(_count_records(system.application, system.result_topics)) - earlier_rows
            row_cost = 1e6 * usage["CPU seconds of Cassandra"] / changed_rows
            note = f"all {system.check_rows():,} rows equal SQL"
        figures = {MEDIAN: run.slowest_median_ms, P99: run.slowest_p99_ms, LONGEST_DELAY: run.longest_delay_ms}
        figures |= {**usage, ROW_COST: row_cost}
        return Result("", rate * seconds, seconds, sum(run.cores), run.peak_mb, note, figures=figures)
    raise MeasuredFailedError("the delay is too long at any rate")


def _has_failed(seconds: int, max_p99_ms: int, delays_ms: Sequence[float]) -> bool:
    """Return whether more than a hundredth of a full trial's probes are late already."""
    warm_up_seconds = round(WARM_UP_SHARE * seconds)
    return sum(delay >= max_p99_ms for delay in delays_ms[warm_up_seconds:]) > seconds / 100


def _estimate_rate(start_system: StartSystem, bench: Bench) -> int:
    seconds = max(round(SEARCH_SHARE * bench.sizes.rate_seconds), 1)
    with start_system(bench) as system:
        _try_rate(bench, system, Traffic(FIRST_RATE // 2, seconds))  # a cold JVM would fail the first trial
        return search_rate(lambda rate: _try_rate(bench, system, Traffic(rate, seconds)) is not None, FIRST_RATE)


def _try_rate(bench: Bench, system: LiveSystem, traffic: Traffic) -> LiveRun | None:
    """Return the measurements of a trial, or None if the views were too far behind."""
    application = system.application
    _wait_until_quiet(application, system.service, system.result_topics)
    trial = f"{traffic.events_per_second:,} likes/s for {traffic.seconds} s after {application.events:,} likes"
    warm_up_seconds = round(WARM_UP_SHARE * bench.sizes.rate_seconds)
    traffic = replace(traffic, seconds=warm_up_seconds + traffic.seconds, idle_seconds=0)
    try:
        run = application.prepare_traffic(traffic).measure(system.service, system.counters)
    except MissingProbeError as error:
        bench.echo(f"{trial}: {error}")
        return None
    run = run.select(slice(warm_up_seconds, None))
    bench.echo(f"{trial}: 99th percentile {run.slowest_p99_ms:,.0f} ms, {run.busy_cores:.2f} cores")
    bench.echo(
        f"    the median was {run.slowest_median_ms:,.0f} ms, and the sender was up to {run.sender_delay_ms:,.0f} ms late"
    )
    return run if run.slowest_p99_ms < system.max_p99_ms else None


def _count_records(application: Application, topics: Sequence[str]) -> list[int]:
    return [load.records_in(application.deployment.settings.kafka, topic) for topic in topics]


def _wait_until_quiet(application: Application, service: Service, topics: Sequence[str]) -> None:
    """Return when all result topics have records, and get no more. A probe only shows that its own partition was read."""
    deadline = time.monotonic() + BACKLOG_PATIENCE_SECONDS
    earlier_counts = None
    while time.monotonic() < deadline:
        service.require_running()
        counts = _count_records(application, topics)
        if all(counts) and counts == earlier_counts:
            return
        earlier_counts = counts
        time.sleep(QUIET_SECONDS)
    raise MeasuredFailedError(f"the views have not caught up after {BACKLOG_PATIENCE_SECONDS} s; see {service.log}")


@contextmanager
def start_into_cassandra(bench: Bench, declarations: str | None = None) -> Iterator[LiveSystem]:
    """Run `fluvial run`."""
    with open_feed(bench, declarations=declarations) as application:
        application.catch_up()
        deployment = application.deployment
        topics = [view.result_topic for view in application.catalog.views]
        with (
            open_counters(deployment, application.catalog, application.input.counters) as counters,
            deployment.start("run") as service,
        ):
            yield LiveSystem(application, service, counters, topics, lambda: asyncio.run(application.check()))


@contextmanager
def start_with_lag(bench: Bench) -> Iterator[LiveSystem]:
    """Run `fluvial run` with `LAG` in every view."""

    def add_lag(view: re.Match[str]) -> str:
        return f"{view['name']} WITH (lag = '{LAG}'{', ' if view['options'] else ') '}"

    declarations = re.sub(r"(?P<name>VIEW \w+) (?P<options>WITH \()?", add_lag, SocialInput.declarations.read_text())
    with start_into_cassandra(bench, declarations) as system:
        yield replace(system, max_p99_ms=MAX_P99_MS_WITH_LAG)


@contextmanager
def start_into_kafka(bench: Bench) -> Iterator[LiveSystem]:
    """Run `fluvial worker`."""
    with open_feed(bench) as application:
        application.catch_up()
        deployment = application.deployment
        catalog = application.catalog
        topics = {view.name: view.result_topic for view in catalog.views}
        decoders = {view.name: prepare_avro_decoder(view_schema(view.layout)) for view in catalog.views}

        def check_rows() -> int:
            read_digests = partial(nexmark_rows.read_view_digests, deployment.settings)
            return check_topics(catalog, read_digests, application.compute_expected())

        with _follow_probes(application, topics, decoders) as counters, deployment.start("worker") as service:
            yield LiveSystem(application, service, counters, list(topics.values()), check_rows)


@contextmanager
def start_flink(bench: Bench) -> Iterator[LiveSystem]:
    """Run one job with all views."""
    workload = open_workload(APPLICATION, bench)
    with (
        open_feed(bench, flink_sql.PARTITIONS) as application,
        flink_sql.start_application_session(
            bench, {**workload.flink_settings, **FLINK_SETTINGS}, flink_sql.SHORT_PAUSES
        ) as flink,
    ):
        settings = application.deployment.settings
        catalog = application.catalog
        prefix = settings.kafka.topic("flink.")
        topics = {view.name: prefix + view.name for view in catalog.views}
        decoders = {
            view.name: prepare_avro_decoder(flink_sql.derive_result_schema(view.columns)) for view in catalog.views
        }

        def check_rows() -> int:
            read_digests = partial(flink_sql.read_digests, settings, prefix)
            return check_topics(catalog, read_digests, application.compute_expected())

        service = flink.serve_job(flink_sql.prepare_job(settings, catalog.views, workload.flink_queries, prefix, None))
        _wait_until_quiet(application, service, list(topics.values()))
        with _follow_probes(application, topics, decoders) as counters:
            yield LiveSystem(application, service, counters, list(topics.values()), check_rows)


@contextmanager
def start_pathway(bench: Bench) -> Iterator[LiveSystem]:
    """Run one program with all views but the top N."""
    python = environments.python("pathway", bench.echo)
    with open_feed(bench, encoder=pathway_topics.prepare_json_encoder) as application:
        kafka = application.deployment.settings.kafka
        prefix = kafka.topic("pathway.")
        topics = {view.name: prefix + view.name for view in application.catalog.views if view.name != "top_posts"}
        for topic in topics.values():
            load.create_topic(kafka, topic, pathway_topics.RESULT_PARTITIONS)

        def check_rows() -> int:
            expected = application.compute_expected()
            return sum(
                pathway_topics.check_result_topic(kafka, topic, expected[view]) for view, topic in topics.items()
            )

        script = Path(__file__).with_name("measured_pathway_social.py")
        command = [str(python), str(script), kafka.brokers, kafka.id("pathway"), kafka.topic_prefix, prefix]
        with processes.serve(command, bench.log("pathway"), os.environ | PATHWAY_SETTINGS) as service:
            _wait_until_quiet(application, service, list(topics.values()))
            with _follow_probes(application, topics, dict.fromkeys(topics, json.loads)) as counters:
                yield LiveSystem(application, service, counters, list(topics.values()), check_rows)


@contextmanager
def open_feed(
    bench: Bench,
    partitions: int | None = None,
    encoder: PrepareEncoder = prepare_encoder,
    declarations: str | None = None,
) -> Iterator[Application]:
    """Yield the social feed with its history in Kafka. Traffic changes its topics, so they are not kept."""
    usual = open_workload(APPLICATION, bench).setup
    setup = replace(usual, is_kept=False, partitions=partitions, encoder=encoder, declarations=declarations)
    with open_application(bench, setup) as application:
        application.publish_initial_rows()
        yield application


@contextmanager
def _follow_probes(
    application: Application, topics: Mapping[str, str], decoders: Mapping[str, DecodeRow]
) -> Iterator[Counters]:
    """``topics`` and ``decoders`` are those of each view's results."""
    with ExitStack() as consumers:
        counters = {}
        for view, column in application.input.counters.items():
            consumer = consumers.enter_context(follow_topic(application.deployment.settings.kafka, topics[view]))
            counters[view] = TopicCounter(consumer, decoders[view], column).read_count
        yield counters
