"""Closes the dead letters whose records a rebuilt table accepts after all, so that no redrive counts these records twice.

To "settle" a letter is to store a resolution that says whether the table has its record. The resolution lists the generations in
which that has changed, so an odd number of them means that the table has taken the record in. A settlement is taken back if its
generation is never recorded, or if the table returns to earlier rows.

A `RedriveLock` keeps redrives away meanwhile. The seeds show which records of the known letters the table accepts. The previous
workers write further letters until they pause, and the new ones read those records again, so `settle_late_letters` follows the
pause.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.dead_letters import CONFLICT, list_named_readers
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.messages import Offsets
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes.views.dead_letters import WatchedRecords
from fluvial.deployment.changes.views.deployed_tables import DeployedTable
from fluvial.deployment.dead_letters.letters import (
    SUFFIX,
    DeadLetterLog,
    RecordId,
    Resolution,
    StoredDeadLetter,
    records_of,
)
from fluvial.deployment.dead_letters.redrive import end_running_redrive
from fluvial.deployment.dead_letters.redrive_locks import (
    RedriveLock,
    read_redrive_locks,
    release_redrive_lock,
    store_redrive_lock,
)
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.worker.validation import validate_records

SETTLED_REASON = "its table has taken the record in"


class TableLetters:
    """The dead letters of the records that one table has refused.

    Its methods block, and raise a `FluvialError` if a server does not answer.
    """

    def __init__(self, settings: Settings, registry: Registry, table: SqlTable) -> None:
        self._settings = settings
        self._table = table
        self._log = DeadLetterLog(settings.kafka, registry)
        self._queues = {topic: count for topic, count in self._log.topics().items() if topic == table.topic}

    def read(self, upto: Offsets | None = None, seen: Offsets | None = None) -> Iterator[StoredDeadLetter]:
        """Yield the table's own letters. ``upto`` limits the offsets, and ``seen`` receives the offsets that were reached."""
        step_name = TABLE_PREFIX + self._table.name
        for letter in self._log.letters(self._queues, upto, seen):
            if letter.stage in ("decode", "validate") or step_name in list_named_readers(letter.error_message):
                yield letter

    def settle(
        self,
        outcomes: Mapping[RecordId, bool],
        old_generation: int,
        generation: int,
        taken_before: Collection[RecordId] = (),
    ) -> None:
        """Store for each record in ``outcomes`` whether ``generation`` has it. Other records stay as in ``old_generation``.

        ``taken_before`` are records that no earlier generation has refused.
        """
        resolutions = self._log.resolutions([self._table.topic])
        now_ms = self._settings.clients.now_ms()
        changed = {}
        for record in {*outcomes, *resolutions}:
            resolution = resolutions.get(record)
            if resolution is not None and not resolution.is_from_rebuilds:
                continue
            old_changes = resolution.changed_in if resolution else ()
            if resolution is None and record in taken_before:
                old_changes = (0,)
            changes = tuple(one for one in old_changes if one < generation)
            is_taken = outcomes.get(record, _is_taken(old_changes, old_generation))
            if is_taken != _is_taken(changes, generation):
                changes += (generation,)
            if changes != old_changes:
                settled = Resolution("discarded", now_ms, SETTLED_REASON, changed_in=changes)
                changed[record] = settled if is_taken else replace(settled, state="open", reason="")
        self._log.store_resolutions(changed)


def _is_taken(changed_in: Sequence[int], generation: int) -> bool:
    return sum(one <= generation for one in changed_in) % 2 == 1


class LetterSettlement:
    """Watches which records with a dead letter the seeds of a table accept, and records that.

    Create it before the table's checkpoints and log are looked at. Its methods block.

    Attributes:
        watched: the records that have a letter.
    """

    def __init__(self, settings: Settings, registry: Registry, table: SqlTable, generation: int) -> None:
        self._kafka = settings.kafka
        self._letters = TableLetters(settings, registry, table)
        seen: Offsets = {}
        records = {letter.record for letter in self._letters.read(seen=seen)}
        self.watched = WatchedRecords(records)
        partitions = range(1 + max((partition for _, partition in seen), default=-1))
        letter_offsets = tuple(seen.get((table.topic + SUFFIX, partition), 0) for partition in partitions)
        self._lock = RedriveLock(settings.worker.group, table.topic, generation, letter_offsets)
        store_redrive_lock(self._kafka, self._lock)
        if records:
            end_running_redrive(self._kafka)

    def store(self, deployed: DeployedTable, horizon_ms: int) -> None:
        """Settle the letters, before the seeds are recorded."""
        old_generation = min((component["generation"] for component in deployed.own_components), default=0)
        watched = self.watched
        outcomes = dict.fromkeys(watched.invalid, False) | dict.fromkeys(watched.accepted, True)
        # The undone declaration has accepted these, and the user may return to its rows.
        taken_before = watched.invalid.difference(watched.records) if deployed.is_undone else ()
        self._letters.settle(outcomes, old_generation, self._lock.generation, taken_before)
        if horizon_ms:
            store_redrive_lock(self._kafka, replace(self._lock, horizon_ms=horizon_ms))


def settle_late_letters(settings: Settings, catalog: Catalog) -> None:
    """Settle the letters that workers have written since the seeds were begun, and end each `RedriveLock`. Blocking.

    That includes the locks of an interrupted command.
    """
    locks = [one for one in read_redrive_locks(settings.kafka) if one.group == settings.worker.group]
    tables = {table.topic: table for table in catalog.tables.values()}
    for lock in locks:
        if table := tables.get(lock.topic):
            generation = read_deployment(settings).generation(TABLE_PREFIX + table.name)
            with open_registry(settings.registry) as registry:
                letters = TableLetters(settings, registry, table)
                late_letters = _list_late_letters(letters, lock) if generation >= lock.generation else []
                records = _select_valid(settings, catalog, registry, table, late_letters, lock.horizon_ms)
                letters.settle(dict.fromkeys(records, True), generation, generation)
        release_redrive_lock(settings.kafka, lock)


def _list_late_letters(letters: TableLetters, lock: RedriveLock) -> list[StoredDeadLetter]:
    upto = {(lock.topic + SUFFIX, partition): end for partition, end in enumerate(lock.letter_offsets)}
    known_records = {letter.record for letter in letters.read(upto)}
    return [letter for letter in letters.read() if letter.record not in known_records]


def _select_valid(
    settings: Settings,
    catalog: Catalog,
    registry: Registry,
    table: SqlTable,
    letters: Sequence[StoredDeadLetter],
    horizon_ms: int,
) -> set[RecordId]:
    """Return the records that the table is sure to accept, even if its horizon moves before it reads them."""
    letters = [letter for letter in letters if letter.error_type != CONFLICT]  # that depends on the stored events
    if not letters or (table.primary_key and (table.retention_ms or horizon_ms)):  # the row of any key may have expired
        return set()
    plan = catalog.plans(table.name)[table.task_topic]
    records = records_of(letters, [letter.record.timestamp for letter in letters])
    events = Decoder(catalog.schema_of(table.topic), registry).decode(records)
    max_ahead_ms = int(settings.worker.max_ahead_seconds * 1000)
    _, errors = validate_records(records, events, plan, max_ahead_ms=max_ahead_ms)
    refused_rows = {error.row for error in errors}
    if table.retention_ms:
        horizon_ms = max(horizon_ms, settings.clients.now_ms() - table.retention_ms)
    times = events.longs(plan.event_time).values
    return {
        letter.record
        for row, letter in enumerate(letters)
        if row not in refused_rows and (not horizon_ms or times[row] >= horizon_ms)
    }
