"""The part of `fluvial erase` that reads checkpoints, and removes the files that workers have replaced at an erasure mark.

`CheckpointedRows` finds the rows of an id in the stored tables, and the places that a mark does not reach.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from fluvial.base.formats.division import remove_division_number
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.snapshots.kept_erasures import ErasedColumn
from fluvial.operations.erase.remaining import UNTIL_APPLIED, UNTIL_DECLARED, UNTIL_INCLUDED, Remaining
from fluvial.operations.erase.topics import Subject
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints_for_writing, remove_unused_files
from fluvial.stream_apps.checkpoints.reading import StoredCheckpoints, read_all_checkpoints
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.tables.completeness import find_lacks
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE_HISTORY

if TYPE_CHECKING:
    from fluvial.stream_apps.views.tables.stored import StoredTable

POLL_SECONDS = 1.0
# Workers delete replaced checkpoints right after they have written those of all their partitions.
REMOVAL_SECONDS = 60.0


class CheckpointedRows:
    """What the newest checkpoints have of a field. Blocking; raises a `FluvialError` if a server does not answer.

    Attributes:
        types: the SQL type of the field in each declared table that has it, or has had it, by the table's name.
    """

    def __init__(self, settings: Settings, catalog: Catalog, field: str) -> None:
        self._settings = settings
        self._catalog = catalog
        self._field = field
        self._deployment = DeploymentRecord(settings.worker.generation)
        # By name and topic, one for each partition.
        self._components: dict[tuple[str, str], list[Mapping[str, Any]]] = defaultdict(list)
        self._seeded_topics: set[str] = set()
        self.types = {
            name: column.type
            for name, table in catalog.tables.items()
            for column in table.columns
            if column.name == field
        }

    def read_checkpoints(self) -> None:
        """Learn what is stored. Until then, it only knows the declarations."""
        self._deployment = read_deployment(self._settings)
        self._catalog = self._catalog.with_division(self._deployment.division)
        self._components.clear()
        self._seeded_topics.clear()
        for checkpoints in read_all_checkpoints(self._settings):
            self._add_newest(checkpoints)
        for name, table in self._catalog.tables.items():
            for history in self._list_histories(table):
                if self._field in history.types:
                    self.types.setdefault(name, history.types[self._field])

    def describe_column(self, table_name: str) -> ErasedColumn:
        """Return the field's column in a table of `types`."""
        columns = self._catalog.tables[table_name].columns
        names = next((column.names for column in columns if self._field in column.names), [self._field])
        return ErasedColumn(list(names), self.types[table_name])

    def is_rebuilt(self, table: SqlTable) -> bool:
        """Return whether a table may have had rows of a replaced topic."""
        return TABLE_PREFIX + table.name in self._deployment.rebuilds

    def _add_newest(self, checkpoints: StoredCheckpoints) -> None:
        topic = checkpoints.place.topic
        for newest in checkpoints.complete()[:1]:
            if checkpoints.place.is_seed:
                self._seeded_topics.add(remove_division_number(checkpoints.place.source_topic))
                continue
            for name, component in newest.manifest.values["components"].items():
                self._components[name, topic].append(component)

    def _list_histories(self, table: SqlTable) -> list[TableHistory]:
        components = self._components.get((TABLE_PREFIX + table.name, table.task_topic), ())
        return [TableHistory.from_json(component["history"]) for component in components]

    def find_horizon(self, table: SqlTable) -> int:
        """Return the time before which events of a table have expired, or 0."""
        return max((history.horizon_ms for history in self._list_histories(table)), default=0)

    def find_event_base(self, table: SqlTable) -> int:
        """Return the number that a routed table adds to the offsets of its records to number its events."""
        return max((history.event_base for history in self._list_histories(table)), default=0)

    def read_rows(self, table: SqlTable, subject: Subject) -> Iterator[pa.Table]:
        """Yield a table's rows that have the id, with at least that column and the primary key. It reads all of its files."""
        if not self._list_histories(table):
            return
        mark = ErasureMark.of(subject.field, subject.ids)
        with lease_files(self._settings), StoredTableReader(self._settings, self._catalog, table.name) as reader:
            for partition in reader.read_checkpoints().values():
                yield from _select_matches(partition.table, subject, mark)

    def list_forks(self, view: PlannedView, table: SqlTable) -> list[Mapping[str, Any]]:
        """Return the components in which a view has its own rows of a table."""
        return [one for one in self._components.get((view.name, table.task_topic), ()) if SHARES not in one]

    def find_obstacle(self, table: SqlTable) -> str | None:
        """Return until when workers cannot be expected to erase rows of a table, unless they can now."""
        if table not in self._catalog.select_tables(self._settings.worker.pipelines):
            return UNTIL_INCLUDED
        rebuild = self._deployment.rebuilds.get(TABLE_PREFIX + table.name)
        return UNTIL_APPLIED if rebuild is not None and rebuild.is_unfinished else None

    def list_unreached(self, table: SqlTable, awaited_views: Sequence[PlannedView]) -> Iterator[Remaining]:
        """Yield what remains of a marked table when it and some views have passed the mark."""
        if until := self.find_obstacle(table):
            yield Remaining(f"table {table.name}", until)
        if table.topic in self._seeded_topics:
            yield Remaining(f"files of table {table.name} with which a rebuild begins", UNTIL_APPLIED)
        if any(
            name == TABLE_PREFIX + table.name and _is_of_other_division(topic, table)
            for name, topic in self._components
        ):
            yield Remaining(f"files of table {table.name} from before a resize", UNTIL_APPLIED)
        awaited_names = {view.name for view in awaited_views}
        for (name, topic), components in self._components.items():
            is_view = any(SHARES in component or SOURCE_HISTORY in component for component in components)
            if topic == table.task_topic and is_view and name not in awaited_names:
                yield Remaining(f"files of table {table.name} that view {name} keeps", "that view is erased or dropped")
        yield from self._list_rows_without_field(table)

    def _list_rows_without_field(self, table: SqlTable) -> Iterator[Remaining]:
        """Yield the rows whose records may have had the id, but which were stored without its column."""
        field = self._field
        keys = [name for name in (table.key, *table.primary_key) if name and name != field]
        until = f"you erase them by {keys[0] if keys else 'another column'}"
        if self._lacks_field(table, self._list_histories(table)):
            yield Remaining(f"rows of table {table.name} that were stored without their {field}", until)
        for view in self._catalog.views:
            if table.name not in view.tables or field in view.fields_of(table.name):
                continue
            histories = [fork.get(SOURCE_HISTORY) for fork in self.list_forks(view, table)]
            # A private copy has no history, and only the columns that its view needs.
            if None in histories or self._lacks_field(table, [TableHistory.from_json(one) for one in histories if one]):
                yield Remaining(
                    f"view {view.name}, which has rows of {table.name} without their {field}",
                    f"`fluvial apply --rebuild {view.name}`, and a repetition of this command",
                )

    def _lacks_field(self, table: SqlTable, histories: Sequence[TableHistory]) -> bool:
        if all(column.name != self._field for column in table.columns):
            return any(self._field not in period.columns for history in histories for period in history.periods)
        with open_registry(self._settings.registry) as registry:
            lacks = find_lacks(table, self._catalog.schema_of(table.topic), histories, registry)
        return self._field in lacks.complete_after

    def list_undeclared(self) -> list[Remaining]:
        """Return the stored tables with the field that no worker reads any more."""
        declared = {(TABLE_PREFIX + table.name, table.topic) for table in self._catalog.tables.values()}
        return [
            Remaining(f"table {name.removeprefix(TABLE_PREFIX)}, which is not declared", UNTIL_DECLARED)
            for (name, topic), components in self._components.items()
            if name.startswith(TABLE_PREFIX) and (name, remove_division_number(topic)) not in declared
            if any(self._field in component["history"]["types"] for component in components)
        ]


def _is_of_other_division(topic: str, table: SqlTable) -> bool:
    return topic != table.task_topic and remove_division_number(topic) == table.topic


def _select_matches(table: "StoredTable", subject: Subject, mark: ErasureMark) -> Iterator[pa.Table]:
    if subject.field not in table.history.types:
        return
    # The files of events have no replaced rows, so one column suffices.
    pages = (page for run in table.store.runs for page in run.pages)
    for rows in table.scan() if table.declared.primary_key else (page.open([subject.field]) for page in pages):
        matches = rows.filter(mark.matches(rows[subject.field].combine_chunks()))
        if len(matches):
            subject.find_in_arrow(matches[subject.field].combine_chunks())  # for its `matched_ids`
            yield matches


def remove_replaced_files(
    settings: Settings, steps: Sequence[TableStep | PlannedView], mark_offsets: Mapping[PartitionId, int]
) -> list[Remaining]:
    """Remove the files that some tables and views had before their marks. Return what has to stay for now. Blocking.

    Raises:
        FluvialError: Kafka or the storage does not answer.
    """
    deadline = settings.clients.clock() + REMOVAL_SECONDS
    while _has_replaced_checkpoints(settings, [step.name for step in steps], mark_offsets):
        if settings.clients.clock() > deadline:
            return [Remaining("replaced checkpoints and their files", "workers run, and this command is repeated")]
        settings.clients.sleep(POLL_SECONDS)
    tables = [step for step in steps if isinstance(step, TableStep)]
    for table in (step.table for step in tables if step.table.division.is_routed):
        # A worker may have written the last list of a replaced task after the resize had deleted the others.
        open_checkpoints_for_writing(settings).drop_listed_table(table.name, first_partition=table.division.tasks)
    list_offsets = {
        (step.table.name, partition): offset + 1
        for step in tables
        for (topic, partition), offset in mark_offsets.items()
        if topic == step.table.task_topic
    }
    while needed_files := asyncio.run(remove_unused_files(settings, list_offsets)):
        if settings.clients.clock() > deadline:
            until = "workers remove them, some minutes after running audits and rebuilds have ended"
            return [Remaining(f"replaced files, such as {min(needed_files)}", until)]
        settings.clients.sleep(POLL_SECONDS)
    return []


def _has_replaced_checkpoints(
    settings: Settings, names: Collection[str], mark_offsets: Mapping[PartitionId, int]
) -> bool:
    return any(
        stored.manifest.ledger.get(name, {}).get("published_before", component["next_offset"]) <= offset
        for checkpoints in read_all_checkpoints(settings)
        if (offset := mark_offsets.get((checkpoints.place.topic, checkpoints.place.partition))) is not None
        for stored in checkpoints.manifests.values()
        for name, component in stored.manifest.values["components"].items()
        if name in names
    )
