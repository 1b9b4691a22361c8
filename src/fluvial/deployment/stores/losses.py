"""Detects losses: topics or Cassandra tables that were lost, recreated or set back after a view's rows were written.

Sinks run this check regularly, and workers and commands when they start. For each view, sinks keep a "progress record" in
Cassandra, with the ids and end offsets of its topics and how far its rows were written. The check compares that record with
Kafka, and looks up a sample of the written rows in the view's table.

A progress record that shows a loss is not replaced. So the loss is found again by every service and command, until the view has a
higher generation, or what was lost is back.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Literal

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.results.layout import ROW_ID
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, read_deployment
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, RecordReader
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.stores.rows import RowSampler
from fluvial.deployment.stores.sink_progress import (
    SinkProgress,
    TopicEnds,
    WrittenOffsets,
    has_sink_progress_table,
    has_table,
    read_all_sink_progress,
    read_sink_progress,
    write_sink_progress,
)
from fluvial.errors import FluvialError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.results import ResultTable
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog

# A broker that has just lost the leadership of a partition may still answer with its old end.
CONFIRM_SECONDS = 2.0
TIMEOUT_SECONDS = 10.0
# Fewer missing rows may have been rejected by Cassandra, or deleted by hand.
LOST_SHARE = 0.5
# The check of a table mostly waits for the servers. So many tables are worth threads, each of which connects to Kafka.
MANY_TABLES = 20
THREADS = 3

LossKind = Literal["topic recreated", "log truncated", "partitions added", "table lost", "rows unwritten"]


@dataclass(frozen=True, slots=True)
class Loss:
    """Something that has happened to a topic or to the Cassandra table of a view.

    Attributes:
        view: the name of the view.
        kind: what has happened.
        reason: a sentence that tells the user what has happened.
        generation: the generation of the progress records. In a higher one, the loss is over.
        stops_services: whether further rows would be wrong. Otherwise earlier ones are missing.
        topic: the topic to which it has happened; empty for a table.
    """

    view: str
    kind: LossKind
    reason: str
    generation: int
    stops_services: bool
    topic: str = ""

    @property
    def is_of_table(self) -> bool:
        """Whether Cassandra lacks rows."""
        return self.kind in ("table lost", "rows unwritten")


class StoreLostError(FluvialError):
    """The rows in Cassandra were computed from another log than the one that Kafka has now."""


def find_losses(settings: Settings, catalog: Catalog, trusted_names: Collection[str] = ()) -> list[Loss]:
    """Return the losses of the configured views. Blocking; changes nothing. Missing topics and tables are no losses.

    The tables of ``trusted_names`` are only sampled if their progress records are missing, or show a loss.

    Raises:
        CassandraError, TransportError: a server does not answer, or denies access.
    """
    with _new_check(settings, catalog, read_deployment(settings)) as check:
        return check.find_losses(trusted_names=trusted_names)


def find_topic_losses(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> list[Loss]:
    """Return the results of `find_losses` that stop services. It needs no access to result topics and tables."""
    with _new_check(settings, catalog, deployment) as check:
        return check.find_source_losses()


def describe_losses(losses: Sequence[Loss]) -> list[str]:
    """Return a sentence for each cause, with the views that it affects."""
    views: dict[str, list[str]] = {}
    for loss in losses:
        views.setdefault(loss.reason, []).append(loss.view)
    return [f"{reason} (affects {', '.join(names)})" for reason, names in views.items()]


def describe_lost_table(keyspace: str, name: str, generation: int) -> Loss:
    """Return the loss of rows in Cassandra."""
    reason = (
        f"Cassandra table {keyspace}.{name} lacks rows that were written to it: "
        "it was emptied, created again or restored from a backup"
    )
    return Loss(name, "table lost", reason, generation, stops_services=False)


def require_same_log(losses: Sequence[Loss]) -> None:
    """Check that none of the losses stops services.

    Raises:
        StoreLostError: a loss stops services.
    """
    if causes := describe_losses([loss for loss in losses if loss.stops_services]):
        raise StoreLostError("; ".join(causes), hint=APPLY_HINT)


@contextmanager
def _new_check(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Iterator["StoreCheck"]:
    with (
        connected(settings.cassandra, "read") as session,
        open_registry(settings.registry) as registry,
        closing(StoreCheck(settings, catalog, deployment, session, registry)) as check,
    ):
        yield check


def _is_doubtful(progress: SinkProgress | None, result_topic: str, current: Mapping[str, TopicEnds]) -> bool:
    """Return whether a view's progress record is missing or shows a loss, so that its rows must be sampled."""
    if progress is None or result_topic not in progress.topics:
        return True
    has_lost_rows = progress.written is not None and progress.written.is_lost
    return has_lost_rows or progress.topics[result_topic].id != current[result_topic].id


class StoreCheck:
    """Finds the losses of the configured views. Its methods block, and must not run concurrently.

    They raise `CassandraError` or `TransportError` if a server does not answer, or denies access.
    """

    def __init__(
        self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord, session: Any, registry: Registry
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._deployment = deployment
        self._session = session
        self._registry = registry
        self._keyspace = settings.cassandra.keyspace
        self._checkpoint_topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        self._clients = ExitStack()
        self._idle_readers: list[RecordReader] = []
        self._decoders: dict[str, Decoder] = {}
        # A backup of the keyspace brings back older progress records, which fit its rows.
        self._last_written: dict[str, WrittenOffsets] = {}
        self._progress: dict[str, SinkProgress] = {}
        #: The views whose part of the last `find_losses` has failed. Only a background task goes on after that.
        self.failed_names: set[str] = set()
        # Of the result topics in the running check.
        self._committed_offsets: dict[PartitionId, int] = {}
        self._first_offsets: dict[PartitionId, int] = {}

    @property
    def is_provisioned(self) -> bool:
        """Whether the table of the progress records exists. Without it, nothing is found."""
        return has_sink_progress_table(self._session, self._keyspace)

    def close(self) -> None:
        """Close the connections to Kafka."""
        self._clients.close()

    def find_source_losses(self) -> list[Loss]:
        """Return the losses of source and checkpoint topics."""
        with cassandra_errors():
            stored = self._read_progress(self._views)
            if not stored:
                return []
            current = _read_topic_ends(self._admin, {topic for view in self._views for topic in self._inputs(view)})
            return self._source_losses(stored, current)

    def list_names(self) -> list[str]:
        """Return the names of the views."""
        return [view.name for view in self._views]

    def take_over(self, replaced: "StoreCheck") -> list[str]:
        """Carry over what the check of an earlier revision remembers. Return the views that are new or were rebuilt since."""
        replaced_names = set(replaced.list_names())
        unchanged_names = {
            name
            for name in replaced_names.intersection(self.list_names())
            if replaced._deployment.rebuilds.get(name) == self._deployment.rebuilds.get(name)
        }
        self._last_written = {name: noted for name, noted in replaced._last_written.items() if name in unchanged_names}
        return [name for name in self.list_names() if name not in unchanged_names]

    def find_losses(self, names: Collection[str] | None = None, trusted_names: Collection[str] = ()) -> list[Loss]:
        """Return the losses of some views (None: of all), and prepare the progress records that `store_progress` writes.

        The rows of ``trusted_names`` are only sampled if their progress records are missing, or show a loss.
        """
        self._progress = {}
        self.failed_names = set()
        if not self.is_provisioned:
            return []
        with cassandra_errors():
            views = [view for view in self._views if names is None or view.name in names]
            stored = self._read_progress(views)
            topics = {view.name: (*self._inputs(view), view.result_topic) for view in views}
            current = _read_topic_ends(self._admin, {topic for own in topics.values() for topic in own})
            losses = self._source_losses(stored, current)
            result_topics = [view.result_topic for view in views if view.result_topic in current]
            places = partitions_of({topic: len(current[topic].ends) for topic in result_topics})
            self._committed_offsets = self._committed.read(places, TIMEOUT_SECONDS)
            self._first_offsets = self._admin.first_offsets(places)
            lost_names = {loss.view for loss in losses}
            intact = [
                view for view in views if view.name not in lost_names and current.keys() >= set(topics[view.name])
            ]
            intact = [
                view
                for view in intact
                if view.name not in trusted_names or _is_doubtful(stored.get(view.name), view.result_topic, current)
            ]
            check = partial(self._try_checking, stored, current)
            with ThreadPoolExecutor(THREADS, "fluvial-stores") as pool:
                for own in pool.map(check, intact) if len(intact) >= MANY_TABLES else map(check, intact):
                    losses += own
            return self._drop_rebuilt(losses) if any(loss.stops_services for loss in losses) else losses

    def _try_checking(
        self, stored: Mapping[str, SinkProgress], current: Mapping[str, TopicEnds], view: ResultTable
    ) -> list[Loss]:
        with isolated(view.name), cassandra_errors():
            return self._check_view(stored, current, view)
        self.failed_names.add(view.name)
        return []

    def _check_view(
        self, stored: Mapping[str, SinkProgress], current: Mapping[str, TopicEnds], view: ResultTable
    ) -> list[Loss]:
        """Return the losses of its results, and prepare its progress records. Other threads may check other views."""
        generation = self._deployment.row_generation(view.name)
        progress = stored.get(view.name) or SinkProgress(generation, {})
        written, losses = self._check_results(view, progress, current[view.result_topic])
        new_topics = {topic: current[topic] for topic in (*self._inputs(view), view.result_topic)}
        new_topics |= {loss.topic: progress.topics[loss.topic] for loss in losses if loss.topic}
        if progress.generation == generation:
            self._progress[view.name] = SinkProgress(generation, new_topics, written)
        return losses

    def _drop_rebuilt(self, losses: Sequence[Loss]) -> list[Loss]:
        """Return the losses without those of views whose rebuild has begun since this check read the deployment record.

        A sink that has missed the start of a rebuild sees the topics that `fluvial apply` has created again, which are no loss.
        """
        recorded = read_deployment(self._settings)
        return [one for one in losses if recorded.raised_by(one.view) <= self._deployment.raised_by(one.view)]

    def store_progress(self) -> None:
        """Write the progress records of the last `find_losses`."""
        with cassandra_errors():
            for view, progress in self._progress.items():
                write_sink_progress(self._session, self._keyspace, view, progress)
                self._last_written.pop(view, None)
                if progress.written is not None and not progress.written.is_lost:
                    self._last_written[view] = progress.written

    @cached_property
    def _views(self) -> tuple[ResultTable, ...]:
        catalog = read_deployed_catalog(self._settings, self._catalog, self._deployment)
        return catalog.select_results(self._settings.worker.pipelines)

    @cached_property
    def _admin(self) -> KafkaAdmin:
        return KafkaAdmin.connect(self._settings.kafka, TIMEOUT_SECONDS)

    @cached_property
    def _committed(self) -> CommittedOffsets:
        return self._clients.enter_context(closing(CommittedOffsets(self._settings.kafka, self._settings.sink.group)))

    @contextmanager
    def _borrow_reader(self) -> Iterator[RecordReader]:
        try:
            reader = self._idle_readers.pop()
        except IndexError:
            options = ReadOptions(fetches=SMALL_FETCHES, silence_seconds=TIMEOUT_SECONDS)
            reader = self._clients.enter_context(closing(RecordReader(self._settings.kafka, options)))
        try:
            yield reader
        finally:
            self._idle_readers.append(reader)

    def _read_progress(self, views: Sequence[ResultTable]) -> dict[str, SinkProgress]:
        """Return the progress records by view. A record of an older generation than the view's rows is left out."""
        names = [view.name for view in views] if self.is_provisioned else []
        stored = read_all_sink_progress(self._session, self._keyspace, names) if names else {}
        return {name: m for name, m in stored.items() if m.generation >= self._deployment.row_generation(name)}

    def _inputs(self, view: ResultTable) -> list[str]:
        return [*view.source_topics, self._checkpoint_topic]

    def _source_losses(self, stored: Mapping[str, SinkProgress], current: Mapping[str, TopicEnds]) -> list[Loss]:
        losses: list[Loss] = []
        changes: dict[tuple[str, TopicEnds, TopicEnds], tuple[LossKind, str] | None] = {}
        for view in (view for view in self._views if view.name in stored):
            progress, sources = stored[view.name], view.source_topics
            for topic in (t for t in self._inputs(view) if t in progress.topics and t in current):
                noted = progress.topics[topic]
                present = current[topic]
                if topic in view.routed_topics:
                    present = replace(present, ends=present.ends[: len(noted.ends)])
                if (topic, noted, present) not in changes:
                    changes[topic, noted, present] = self._find_change(topic, noted, present)
                change = changes[topic, noted, present]
                # Without checkpoints, a complete log gives the same rows again. The log after a resize lacks all earlier records.
                is_moved = bool(view.routed_topics and self._deployment.division.version_base)
                if change and (topic in sources or is_moved or self._has_deleted_records(sources, current)):
                    losses.append(Loss(view.name, *change, progress.generation, stops_services=True, topic=topic))
        return losses

    def _find_change(self, topic: str, noted: TopicEnds, current: TopicEnds) -> tuple[LossKind, str] | None:
        if noted.id != current.id:
            return "topic recreated", f"topic {topic} was lost or created again after rows were computed with it"
        if len(noted.ends) != len(current.ends):
            return "partitions added", f"topic {topic} has {len(current.ends)} partitions now; it had {len(noted.ends)}"
        if topic == self._checkpoint_topic or not _find_truncated_partitions(self._admin, topic, noted):
            return None
        self._settings.clients.sleep(CONFIRM_SECONDS)
        if partitions := _find_truncated_partitions(self._admin, topic, noted):
            return "log truncated", f"{topic}{partitions} has lost its newest records, as after a restore from a backup"
        return None

    def _has_deleted_records(self, topics: Sequence[str], current: Mapping[str, TopicEnds]) -> bool:
        places = partitions_of({topic: len(current[topic].ends) for topic in topics if topic in current})
        return any(self._admin.first_offsets(places).values())

    def _check_results(
        self, view: ResultTable, progress: SinkProgress, current: TopicEnds
    ) -> tuple[WrittenOffsets | None, list[Loss]]:
        """Return the next offsets to record for a view's written rows, and the losses of its result topic and table."""
        topic, losses = view.result_topic, []
        if topic in progress.topics and progress.topics[topic].id != current.id:
            reason = f"topic {topic} was lost or created again, perhaps with rows that were not written yet"
            losses.append(
                Loss(view.name, "topic recreated", reason, progress.generation, stops_services=False, topic=topic)
            )
        if not has_table(self._session, self._keyspace, view.name):
            return progress.written, losses
        with self._borrow_reader() as reader:
            written = self._check_table(view, progress, current, reader)
        if written is not None and written.is_lost:
            losses.append(describe_lost_table(self._keyspace, view.name, progress.generation))
        return written, losses

    def _check_table(
        self, view: ResultTable, progress: SinkProgress, current: TopicEnds, reader: RecordReader
    ) -> WrittenOffsets | None:
        """Sample the rows before each known set of written offsets. Return the first set with missing rows, or the newest."""
        topic, partitions = view.result_topic, len(current.ends)
        earlier = [m for m in (progress.written, self._last_written.get(view.name)) if m and m.topic_id == current.id]
        offsets = tuple(self._committed_offsets.get((topic, p), 0) for p in range(partitions))
        before = dict(enumerate(earlier[-1].offsets)) if earlier else {}
        advance, partition = max((offset - before.get(p, 0), p) for p, offset in enumerate(offsets))
        candidates = list(dict.fromkeys(earlier))
        candidates += [WrittenOffsets(current.id, offsets, partition)] if advance > 0 else []
        if not candidates:
            return None
        if topic not in self._decoders:
            self._decoders[topic] = Decoder(self._catalog.schema_of(topic), self._registry)
        tolerated_share = 0.0 if any(noted.is_lost for noted in candidates) else LOST_SHARE
        sampler = RowSampler(
            self._settings,
            self._session,
            reader,
            self._decoders[topic],
            view,
            progress.generation,
            tolerated_share,
        )
        for noted in candidates:
            end = min(noted.offsets[noted.partition], current.ends[noted.partition])
            share = sampler.missing_share(noted.partition, self._first_offsets[topic, noted.partition], end)
            # A loss is only over when all rows are seen to be back.
            is_lost = share != 0 if noted.is_lost else share is not None and share > LOST_SHARE
            if is_lost or (share is None and not progress.topics and self._is_in_new_keyspace(view)):
                return replace(noted, is_lost=True)
        return replace(candidates[-1], is_lost=False)

    def _is_in_new_keyspace(self, result: ResultTable) -> bool:
        """Return whether a view that sinks have written has neither rows nor progress records.

        This check needs no record of its topic.
        """
        rebuild = self._deployment.view_rebuild(result.name)
        is_being_replaced = rebuild.status != "done" and rebuild.frozen_rows is None
        if is_being_replaced or read_sink_progress(self._session, self._keyspace, result.name):
            return False
        table = f"{protect_name(self._keyspace)}.{protect_name(result.name)}"
        return self._session.execute(f"SELECT {ROW_ID} FROM {table} LIMIT 1").one() is None  # noqa: S608 (quoted)


def _read_topic_ends(admin: KafkaAdmin, topics: Collection[str]) -> dict[str, TopicEnds]:
    """Return the ends of some topics. A topic that does not exist is left out.

    Raises:
        TransportError: Kafka does not answer, or denies access.
    """
    shapes = admin.topic_shapes(topics)
    places = {topic: [(topic, p) for p in range(shape.partitions)] for topic, shape in shapes.items()}
    every_place = [place for own in places.values() for place in own]
    ends = admin.end_offsets(every_place)
    try:
        # After the ends, so that it includes all records before them.
        newest = admin.newest_timestamps(every_place)
    except TransportError:  # brokers before Kafka 3.0 cannot tell
        newest = {}
    return {
        topic: TopicEnds(
            shapes[topic].id,
            tuple(ends[place] for place in own),
            tuple(newest.get(place, -1) for place in own),
        )
        for topic, own in places.items()
    }


def _find_truncated_partitions(admin: KafkaAdmin, topic: str, noted: TopicEnds) -> list[int]:
    """Return the partitions that no longer have the records before the noted ends, even if newer ones have their offsets.

    After a restore from a backup, a partition is shorter, or has grown again with timestamps later than any that was noted.
    """
    ends = admin.end_offsets([(topic, p) for p in range(len(noted.ends))])
    later = {(topic, p): ms + 1 for p, ms in enumerate(noted.newest_ms) if ms >= 0}
    first_later = {p: offset for (_, p), (offset, _) in admin.first_since(later).items()}
    return [p for p, end in enumerate(noted.ends) if ends[topic, p] < end or first_later.get(p, end) < end]
