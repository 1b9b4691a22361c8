"""Publishes the rows in which an edited view differs from the version that it replaces.

The new version holds its rows back until the switchover. `fluvial apply` then reads the held rows from the checkpoints, compares
them with the published ones, and publishes only the difference.

An `EntryMerge` sorts entries on disk by a digest of their primary key, and finds those of `add_table_rows` that `add` has no
match for.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.formats.row_versions import version_of
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import find_expired
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.deployment.changes.stored_rows import numbers
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.deployment.changes.views.published_rows import PublishedRows
from fluvial.operations.apply.edits.old_rows import find_lasting
from fluvial.operations.apply.loading.rows import ContinuedRows, choose_rows_topic
from fluvial.operations.apply.loading.states import read_states
from fluvial.operations.apply.steps.context import Run
from fluvial.services.encoders import topic_encoders
from fluvial.settings import Settings
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.marks import switchover_mark
from fluvial.stream_apps.views.messages.result_records import (
    MAX_RECORD_BYTES,
    ViewChanges,
    cells_to_records,
    changes_to_records,
    publish_deletions,
)
from fluvial.stream_apps.views.runtime.outputs import name_published_rows
from fluvial.stream_apps.views.runtime.switchover import SWITCHED_TO, read_held_rows
from fluvial.stream_apps.views.saved.entries import (
    DELETED_MS,
    KEY_DIGEST,
    convert_changes,
    convert_records,
    digest_cells,
)
from fluvial.stream_apps.views.saved.merging import EntryMerge, open_merge
from fluvial.stream_apps.views.storage.changes import ADDED
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX


class RowDifferences:
    """Compares the new rows of a view with the published ones, which have the same layout.

    It runs two anti-joins on disk: one by primary key, and one by all cells. Add all entries before you read any.
    """

    def __init__(self, layout: ViewLayout, by_key: EntryMerge, by_cells: EntryMerge) -> None:
        self._layout = layout
        self._by_key = by_key
        self._by_cells = by_cells

    def add_new_rows(self, entries: pa.Table) -> None:
        """Add rows of the new version."""
        self._by_key.add(_without_cells(entries))
        self._by_cells.add_table_rows(self._identify_by_cells(entries))

    def add_replaceable_rows(self, entries: pa.Table) -> None:
        """Add published rows that must go unless the new version has their primary key."""
        self._by_key.add_table_rows(entries)

    def add_trusted_rows(self, entries: pa.Table) -> None:
        """Add published rows that need not be written again if the new version has the same cells."""
        self._by_cells.add(_without_cells(self._identify_by_cells(entries)))

    def read_upserts(self) -> Iterator[pa.Table]:
        """Yield the new rows that are added or changed."""
        return self._by_cells.read_unknown_rows()

    def read_deletions(self) -> Iterator[pa.Table]:
        """Yield the published rows that the new version lacks."""
        return self._by_key.read_unknown_rows()

    def _identify_by_cells(self, entries: pa.Table) -> pa.Table:
        digests = digest_cells(self._layout, entries, tuple(self._layout.cql_types))
        return entries.set_column(entries.schema.get_field_index(KEY_DIGEST), KEY_DIGEST, digests)


def _without_cells(entries: pa.Table) -> pa.Table:
    return entries.select([KEY_DIGEST, VERSION, DELETED_MS])


@contextmanager
def open_differences(settings: Settings, layout: ViewLayout) -> Iterator[RowDifferences]:
    """Provide an empty comparison on the local disk. It passes on the errors of `open_merge`."""
    with open_merge(settings) as by_key, open_merge(settings) as by_cells:
        yield RowDifferences(layout, by_key, by_cells)


async def publish_switchover_marks(run: Run, views: Sequence[PlannedView]) -> None:
    """Write the marks into all topics of some views, because the previous versions may have their last nodes in any of them."""
    kafka = run.settings.kafka
    plans = run.catalog.plans()
    counts = partition_counts(kafka, {topic for view in views for topic in view.topics.values()})
    async with open_publisher(kafka, gapless=True) as publisher:
        for topic, count in counts.items():
            names = [view.name for view in views if topic in view.topics.values()]
            generations = {name: run.deployment.generation(name) for name in names}
            marks = [switchover_mark(plans[topic], partition, generations) for partition in range(count)]
            await (await publisher.publish_records(topic, marks))


def list_ended_views(run: Run, views: Sequence[PlannedView]) -> set[str]:
    """Return the views whose previous versions have ended, so that no worker can publish another change of these. Blocking."""
    deployed = read_deployed(run.settings, {topic for view in views for topic in view.topics.values()})

    def has_ended_in(view: PlannedView, topic: str) -> bool:
        manifests = deployed.checkpoints_of(topic).values()
        components = (manifest.values["components"].get(REPLACED_VIEW_PREFIX + view.name, {}) for manifest in manifests)
        generations = [component.get(SWITCHED_TO) for component in components]
        return generations.count(run.deployment.generation(view.name)) == len(deployed.log(topic).end_offsets)

    def has_ended(view: PlannedView) -> bool:
        kept_generation = run.deployment.view_rebuild(view.name).kept_generation
        return bool(kept_generation and kept_generation.has_former_ended) or any(
            has_ended_in(view, one) for one in view.topics.values()
        )

    return {view.name for view in views if has_ended(view)}


class HeldRows:
    """The rows that the new version of one view had at its switchover marks.

    Its methods block, and raise a `FluvialError` if a server or the disk fails.
    """

    def __init__(self, run: Run, view: PlannedView, checkpoints: DeployedCheckpoints) -> None:
        self._run = run
        self._settings = run.settings
        self._view = view
        self._checkpoints = checkpoints
        self._topic = view.topics[view.nodes[-1].traits.place]
        self._encoder = run.open_encoder(view)
        self._generation = run.deployment.row_generation(view.name)
        self._version_base = run.deployment.version_base(view.name)
        self._first_offset = self._version_base + view.division.version_base
        self._oversized: list[ViewChanges] = []

    def publish_differences(self, *, has_replaced_view_ended: bool) -> int:
        """Publish the changed rows and the deletions, and return the number of deleted rows.

        Unless the old version is known to have ended, it may still publish something, so equal rows are written again too.
        """
        self._report("comparing its rows with the previous ones")
        now_ms = self._settings.clients.now_ms()
        with open_differences(self._settings, self._view.layout) as differences:
            for entries in self._read_new_rows():
                differences.add_new_rows(entries.filter(~find_expired(self._view.layout, entries, now_ms)))
            for entries in self._read_published():
                differences.add_replaceable_rows(entries.filter(self._find_replaceable(entries)))
                if has_replaced_view_ended:
                    differences.add_trusted_rows(entries)
            return asyncio.run(self._publish(differences))

    def _read_new_rows(self) -> Iterator[pa.Table]:
        """Yield all rows of the new version. If it continues a state, it has only held the changes of the rows in its seed."""
        if not self._run.deployment.view_rebuild(self._view.name).snapshot:
            yield from map(self._convert_additions, self._read_held())
            return
        with open_merge(self._settings) as merge:
            for entries in self._read_seeded():
                merge.add(entries)
            for changes in self._read_held():
                is_addition = numbers(changes.rows, SIGN) == ADDED
                merge.add(convert_changes(replace(changes, rows=changes.rows.filter(~is_addition))))
                # The other half of an update may be in any portion, and a deletion would win a tie.
                merge.add(self._convert_additions(replace(changes, rows=changes.rows.filter(is_addition), offset=1)))
            yield from merge.read_rows()

    def _read_seeded(self) -> Iterator[pa.Table]:
        view = self._view
        topic = choose_rows_topic(view)
        seed = self._run.deployment.view_rebuild(view.name).inputs[0].seed
        if (state := read_states(self._settings, {topic: 1}, seed).get((topic, 0))) is None:
            raise UnfinishedError(
                f"the seed with the rows of {view.name} is lost",
                hint=f"run `fluvial plan --rebuild {view.name} --incomplete`",
            )
        rows = ContinuedRows(self._settings, {})
        rows.restore(view.name, state["components"][view.name]["arrays"])
        return rows.read_entries(view)

    def _read_held(self) -> Iterator[ViewChanges]:
        view = self._view
        worker = self._settings.worker
        workspace = open_workspace(worker.view_cache_dir, worker.view_memory_mb, worker.view_disk_mb)
        snapshots = self._checkpoints.load_component(self._topic, view.name)
        for partition in range(partition_counts(self._settings.kafka, {self._topic})[self._topic]):
            component = snapshots[partition]["components"][view.name] if partition in snapshots else {}
            if SWITCHED_TO not in component:
                raise UnfinishedError(
                    f"{self._topic}[{partition}] has no checkpoint in which {view.name} has replaced its previous version",
                    hint="check the logs of the workers; then run `fluvial apply` again",
                )
            for last_rows in read_held_rows(view, workspace, component["arrays"]):
                rows = name_published_rows(view, last_rows)
                now_ms = self._settings.clients.now_ms()
                yield ViewChanges(view, rows, self._generation, partition, 0, now_ms, version_base=self._version_base)

    def _convert_additions(self, changes: ViewChanges) -> pa.Table:
        """Return the entries of some held rows, without those that Kafka would reject."""
        records, _ = changes_to_records(changes)
        fits = records.keys.length + self._encoder.encode(records.columns).length <= MAX_RECORD_BYTES
        if not fits.all():
            self._oversized.append(replace(changes, rows=changes.rows.filter(~fits)))
        return convert_records(self._view.layout, records).filter(fits)

    def _read_published(self) -> Iterator[pa.Table]:
        with open_merge(self._settings) as merge, self._run.open_rows("write") as stored:
            published = PublishedRows(self._settings, self._view.layout, merge)
            published.read_all(stored)
            yield from (entries for entries, _ in published.read_cells() if len(entries))

    def _find_replaceable(self, entries: pa.Table) -> pa.Array:
        """Return which published rows may be replaced. The others are frozen, or the new version has written them since."""
        is_replaceable = numbers(entries, VERSION) < version_of(self._generation, self._first_offset)
        if (frozen := self._run.deployment.view_rebuild(self._view.name).frozen_rows) is not None:
            is_replaceable &= ~find_lasting(self._view, entries, frozen, self._settings.clients.now_ms())
        return pa.array(is_replaceable)

    async def _publish(self, differences: RowDifferences) -> int:
        view = self._view
        written_count = 0
        deleted_count = 0
        async with open_publisher(self._settings.kafka) as publisher:
            for entries in differences.read_upserts():
                cells = entries.select(list(view.layout.cql_types))
                records = cells_to_records(view, cells, self._generation, self._first_offset)
                await (await publisher.publish(records.topic, records.keys, self._encoder.encode(records.columns)))
                written_count += len(entries)
                self._report(f"publishing the rows that differ: {written_count:,}")
                failpoints.hit("apply.amid-differences")
            for entries in differences.read_deletions():
                versions = np.full(len(entries), version_of(self._generation, self._first_offset))
                await publish_deletions(publisher, self._encoder, view, entries, versions)
                deleted_count += len(entries)
            if self._oversized:
                await self._report_oversized(publisher)
        self._run.report(
            ProgressUpdate.finished(view.name, f"{written_count:,} rows written, {deleted_count:,} deleted")
        )
        return deleted_count

    async def _report_oversized(self, publisher: Publisher) -> None:
        """Publish the dead letters that a worker would have published for these rows."""
        plan = self._run.catalog.plans()[self._topic]
        with open_registry(self._settings.registry) as registry:
            writers = topic_encoders({self._topic: plan}, self._run.catalog, registry)
        letters = encode_output(StageOutput(changes=[*self._oversized]), plan, writers)
        await asyncio.gather(*await publish_output(letters, publisher))

    def _report(self, activity: str) -> None:
        self._run.report(ProgressUpdate(self._view.name, activity))
