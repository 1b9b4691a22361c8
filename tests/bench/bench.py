"""One run of the benchmark: servers, input topics and results."""

import asyncio
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median

import load
from processes import CatchUp, Run, cpu_seconds, resident_mb, run, stolen_seconds
from releases import ENVIRONMENT, THIS_RELEASE, Release
from spans import Span
from workloads import Input

from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.operations.cluster import ClusterSpec, LocalCluster, ServerStatus
from fluvial.settings import Settings

WARM_UP_SHARE = 0.2
KEEP_FILES_SECONDS = 3_600
# Topics with this prefix are deleted after each case; the input topics have other names and are kept.
TEMPORARY_PREFIX = "bench-"


@dataclass(frozen=True, slots=True)
class Result:
    """One row of the table: ``events`` in ``seconds`` of wall time; ``peak_mb`` is the peak memory of the processes.

    ``whole`` includes the warm-up. ``figures`` are further measurements, by their names with units.
    """

    name: str
    events: int
    seconds: float
    cpu_seconds: float
    peak_mb: float
    note: str = ""
    whole: Span | None = None
    figures: Mapping[str, float] = field(default_factory=dict)

    @property
    def events_per_second(self) -> float:
        """Events per second of wall time."""
        return self.events / self.seconds

    @property
    def events_per_cpu_second(self) -> float:
        """Events per second of the measured processes' CPU time."""
        return self.events / self.cpu_seconds


# By the name of the case.
Results = Mapping[str, Result]


def result_of(name: str, run: Run, note: str = "") -> Result:
    """Return a run as a row."""
    return Result(name, run.span.events, run.span.seconds, run.span.cpu_seconds, run.peak_mb, note, run.whole)


def median_result(results: Sequence[Result]) -> Result:
    """Return the median of each measurement of some runs, with the range of their rates in the note."""
    ordered = sorted(results, key=lambda result: result.events_per_second)
    middle = ordered[len(ordered) // 2]
    if len(ordered) == 1:
        return middle
    rates = f"median of {len(ordered)}: {ordered[0].events_per_second:,.0f} to {ordered[-1].events_per_second:,.0f} /s"
    return replace(
        middle,
        seconds=middle.events / median(result.events_per_second for result in results),
        cpu_seconds=middle.events / median(result.events_per_cpu_second for result in results),
        peak_mb=median(result.peak_mb for result in results),
        note="; ".join(filter(None, (middle.note, rates))),
        figures={
            name: median(result.figures[name] for result in results if name in result.figures)
            for name in middle.figures
        },
    )


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much the cases do.

    Attributes:
        events: scales the input of the worker alone, which has 4 or 10 times as many events.
        application_events: those of the backfill of ``buildings.sql`` with 2,000 devices.
        backfill_events: those of the backfill of the shipped sensor views.
        backfill_sensors: its sensors, with four series each.
        warm_up_events: the events of the backfill that warms the servers up; 0 for none.
        live_series: the series of live traffic.
        live_minutes: its duration.
        nexmark_events: the persons, auctions and bids of Nexmark.
        view_records: scales the case ``buildings``, which has half as many events, and those of the clock.
        social_likes: the history of the social feed. Its other cases have a tenth, and ten times as much.
        fleet_devices: the devices of the large fleet. The small one has a hundredth.
        traffic_seconds: the duration of the live traffic of both.
        rate_seconds: for how long the social feed must sustain its highest rate.
        first_rate: the likes per second of the first such trial; 0 lets short trials estimate them.
        flink_state: Flink's state backend for applications.
        flink_heap_gb: its heap for them.
        flink_slots: the numbers of slots that Flink tries. Live traffic only uses the last.
    """

    events: int = 5_000_000
    application_events: int = 20_000_000
    backfill_events: int = 10_000_000
    backfill_sensors: int = 10_000
    warm_up_events: int = 1_000_000
    live_series: int = 25_000
    live_minutes: int = 1
    nexmark_events: int = 5_000_000
    view_records: int = 10_000_000
    social_likes: int = 3_000_000
    fleet_devices: int = 200_000
    traffic_seconds: int = 200
    rate_seconds: int = 600
    first_rate: int = 0
    flink_state: str = "hashmap"
    flink_heap_gb: int = 12
    flink_slots: tuple[int, ...] = (1, 2)


def change_settings(settings: Settings, sections: Mapping[str, Mapping[str, object]]) -> Settings:
    """Return settings with other values in some sections."""
    return settings.model_copy(
        update={section: getattr(settings, section).model_copy(update=values) for section, values in sections.items()}
    )


def _delete_old_entries(folder: Path) -> None:
    """Delete what earlier runs have left. Newer entries may be those of a run that is still going on."""
    for entry in folder.glob("*"):
        with suppress(OSError):
            if entry.stat().st_mtime < time.time() - KEEP_FILES_SECONDS:
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


class Bench:
    """The servers of the benchmark, started on first use and stopped by `close`; or those of a running ``cluster``.

    ``release`` is the installation that a case measures, ``compiled`` what has been compiled for the installations.
    ``resources`` are shared by several cases, and are released before the servers stop.
    """

    def __init__(self, build: Path, sizes: Sizes, echo: Callable[[str], None], cluster: Path | None = None) -> None:
        self.build = build
        self.sizes = sizes
        self.events = sizes.events
        self.echo = echo
        self.release = THIS_RELEASE
        self.compiled: set[tuple[Release, str]] = set()
        self.are_servers_warm = False
        self.resources = ExitStack()
        self._owns_servers = cluster is None
        if cluster is None:
            self._kafka = LocalCluster(build / "bench-kafka", ClusterSpec(brokers=1, nodes=0, ports="any"))
            self._cassandra = LocalCluster(
                build / "bench-cassandra", ClusterSpec(brokers=0, nodes=1, registry=False, ports="any")
            )
        else:
            self._kafka = self._cassandra = LocalCluster(cluster)
        self._running: tuple[LocalCluster, ...] = ()
        for folder in ("bench-logs", "bench-state"):
            _delete_old_entries(build / folder)

    @property
    def stamp(self) -> str:
        """A new suffix for the name of a group."""
        return str(time.time_ns() // 1_000)

    def kafka(self) -> Settings:
        """Return the settings of a running Kafka and registry, without Cassandra."""
        self._run_only(self._kafka)
        return self._kafka.settings

    def servers(self) -> Settings:
        """Return the settings of a running Kafka, registry and Cassandra."""
        self._run_only(self._kafka, self._cassandra)
        return self._kafka.settings.model_copy(update={"cassandra": self._cassandra.settings.cassandra})

    def cluster_of(self, server: str) -> LocalCluster:
        """Return the cluster with the server ``kafka-1`` or ``cassandra-1``."""
        return self._cassandra if server == "cassandra-1" else self._kafka

    def server(self, name: str) -> ServerStatus:
        """Return the process and the ports of a server."""
        return next(server for server in self.cluster_of(name).status() if server.name == name)

    @contextmanager
    def server_usage(self) -> Iterator[dict[str, float]]:
        """Yield figures that get the CPU time of Kafka and Cassandra during the ``with`` block, and their memory after it."""
        pids = {name: self.server(f"{name.lower()}-1").pid or 0 for name in ("Kafka", "Cassandra")}
        before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        figures: dict[str, float] = {}
        stolen_before = stolen_seconds()
        yield figures
        figures["CPU seconds that the host withheld"] = stolen_seconds() - stolen_before
        for name, pid in pids.items():
            figures |= {f"CPU seconds of {name}": cpu_seconds(pid) - before[name], f"MB of {name}": resident_mb(pid)}

    def close(self) -> None:
        """Stop the servers; the input topics are kept for the next run."""
        try:
            self.resources.close()
        finally:
            self._run_only()

    def topic(self, source: Input) -> str:
        """Return the name of an input topic for peers; create it if necessary."""
        events = self.events * source.length
        name = f"bench.{source.name_events(events)}"
        settings = self.kafka()
        if load.records_in(settings.kafka, name) != events:
            self.echo(f"filling {name}")
            load.delete_topics(settings.kafka, name)
            load.create_topic(settings.kafka, name, source.partitions)
            asyncio.run(load.fill(settings, name, events, source))
        return name

    def catch_up(self, name: str, commands: Sequence[Sequence[str]], events: int | None = None) -> Run:
        """Run processes until they have processed ``events`` events (None: the whole topic).

        Raises:
            MeasuredFailedError, TooShortError: see `processes.run`.
        """
        events = events or self.events
        catch_up = CatchUp(tuple(tuple(c) for c in commands), int(events * WARM_UP_SHARE), events)
        try:
            return run(catch_up, self.log(name), ENVIRONMENT)
        finally:
            load.delete_topics(self.kafka().kafka, TEMPORARY_PREFIX)

    def log(self, name: str) -> Path:
        """Return the log file of a case's processes."""
        folder = self.build / "bench-logs"
        folder.mkdir(parents=True, exist_ok=True)
        return folder / f"{name}.log"

    def _run_only(self, *clusters: LocalCluster) -> None:
        """Start some clusters and stop the others, so that only measured servers use the CPU."""
        directories = [cluster.directory for cluster in clusters]
        if not self._owns_servers or (clusters and directories == [c.directory for c in self._running]):
            return
        for cluster in (self._kafka, self._cassandra):
            if cluster.directory not in directories:
                cluster.stop()
        self._running = clusters
        self.are_servers_warm = False
        for cluster in clusters:
            cluster.start(self._step)

    def _step(self, step: ProgressUpdate) -> None:
        self.echo(f"{step.subject}: {step.message}")
