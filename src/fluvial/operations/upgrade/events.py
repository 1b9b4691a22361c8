"""Finds which events of a table are left, and reads those that the pipelines have processed. All of it blocks.

The conversion of the pipelines of releases up to 0.6 into views needs this. If events are gone, it computes each view from the
remaining ones in a DuckDB database (a `ViewReference`), and keeps the difference from the pipeline's stored rows.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import Registry
from fluvial.operations.audit.views.inputs import TableInput
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.upgrade.clocks import read_newest_times
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import archived_ranges
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader


@dataclass(frozen=True, slots=True)
class Events:
    """The events of a table at the conversion.

    Attributes:
        read_offsets: up to where the pipelines have read each partition; 0 if none has read the topic.
        is_stored: whether the former release has stored the table already, with records that Kafka has deleted.
        missing_records: how many neither the log, the archive nor the stored table has.
        lacking_until_ms: no event that is gone has a later time. None if all are there.
        newest_missing_ms: also a time that no missing event exceeds, but as early as the checkpoints of the pipelines can prove
            it.
    """

    table: SqlTable
    log: Log
    read_offsets: tuple[int, ...]
    is_stored: bool
    missing_records: int
    lacking_until_ms: int | None
    newest_missing_ms: int | None


def survey_events(
    settings: Settings, catalog: Catalog, name: str, stored_tables: Sequence[str], topic_ids: set[str]
) -> Events:
    """Compare a table's log with the archive and its stored rows.

    ``topic_ids`` are the ids that checkpoints have for its topic.
    """
    table = catalog.tables[name]
    log = read_logs(settings, [table.topic]).get(table.topic, Log())
    positions = sorted(
        GroupProgress(settings.kafka).positions(settings.worker.group, [table.topic]), key=lambda at: at.partition
    )
    archive = settings.worker.archive
    archived = archived_ranges(archive, table.topic, log) if archive and any(log.first_offsets) else {}
    first_offsets = [archived.get(number, (first,))[0] for number, first in enumerate(log.first_offsets)]
    cut_partitions = [number for number, first in enumerate(first_offsets) if first]
    missing_records = sum(first_offsets)
    is_stored = bool(cut_partitions) and name in stored_tables
    if is_stored:
        with lease_files(settings), StoredTableReader(settings, catalog, name) as reader:
            partitions = [partition.table for partition in reader.read().values()]
            missing_records = min(missing_records, reader.find_lacks(partitions).missing_records)
            if not reader.find_lacks(partitions).describe() and not any(one.history.horizon_ms for one in partitions):
                cut_partitions = []
    # Workers have refused the events that were further ahead of their records.
    ahead_ms = int(settings.worker.max_ahead_seconds * 1000)
    now_ms = settings.clients.now_ms()
    times = []
    exact_times = []
    if cut_partitions:
        firsts = KafkaAdmin.connect(settings.kafka).first_since({(table.topic, number): 0 for number in cut_partitions})
        proven = read_newest_times(settings, table.topic, {number: first_offsets[number] for number in cut_partitions})
        for number in cut_partitions:
            times.append(firsts.get((table.topic, number), (0, now_ms))[1] + ahead_ms)
            exact_times.append(min(times[-1], proven.get(number, now_ms)))
    if topic_ids - {"", log.topic_id}:  # the topic was deleted
        times.append(now_ms + ahead_ms)
        exact_times.append(now_ms)
    read_offsets = tuple(max(at.committed, 0) for at in positions)
    return Events(
        table, log, read_offsets, is_stored, missing_records, max(times, default=None), max(exact_times, default=None)
    )


def load_events(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    events: Events,
    reference: ViewReference,
    report: ReportProgress,
) -> None:
    """Give a reference the remaining events that the pipelines have processed, or all rows of a stored or changing table."""
    table = events.table
    if events.is_stored:
        with lease_files(settings), StoredTableReader(settings, catalog, table.name) as reader:
            reference.replace_rows(table, (rows for one in reader.read().values() for rows in one.table.scan()))
    elif events.log.end_offsets:
        ends = events.log.end_offsets if table.primary_key else events.read_offsets
        LogInput(settings, catalog, registry, table, replace(events.log, end_offsets=ends), report).read_history(
            reference
        )
        reference.store_rows(table)


class LogInput(TableInput):
    """Reads the records of a table that is not deployed yet, up to the end offsets of a ``log``.

    The audit's `TableInput` does the reading. This class only replaces the present ends of the log by fixed ones.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        registry: Registry,
        table: SqlTable,
        log: Log,
        report: ReportProgress = no_report,
    ) -> None:
        self._fixed_log = log
        plan = catalog.plans(table.name)[catalog.tables[table.name].task_topic]
        decoder = Decoder(catalog.schema_of(table.topic), registry)
        super().__init__(settings, table, plan, decoder, settings.worker.archive or "", report)

    def _read_log(self) -> Log:
        return self._fixed_log
