"""Converts the frozen rows of an edited view to renamed columns, new columns, new types and other time buckets.

The events of these rows have expired, so a rebuild cannot compute them. `fluvial apply` reads them from the view's Cassandra
table, and publishes them in the new layout.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.layout import PARTITION, PLACE, ROW_ID, ViewLayout, carrier_type
from fluvial.base.results.rows import find_expired, restore_rows, run_query, store_rows
from fluvial.base.transport.deployment import DeploymentRecord, FrozenRows
from fluvial.base.transport.publisher import open_publisher
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.edits.casts import cast_values
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.edits.derived_columns import derive_columns
from fluvial.operations.apply.edits.old_rows import publish_frozen_rows
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.sql.renames import resolve_renames
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.runtime.frozen_rows import find_frozen
from fluvial.stream_apps.views.storage.changes import with_columns

# Marks a dropped column whose name a renamed column takes. Users see it where a plan lists the lost values.
_REPLACED_SUFFIX = " (the previous one)"


@dataclass(frozen=True)
class ViewEdit:
    """A view, and the ``deployed`` layout that its table still has."""

    view: PlannedView
    deployed: ViewLayout

    @classmethod
    def find(cls, view: PlannedView, stored: KeyspaceReader) -> Self | None:
        """Return the edit of a view; None if it has no table, or an interrupted `fluvial apply` has begun to drop columns."""
        deployed = stored.layout_of(view.name)
        if deployed is None or not stored.has_columns(view.name, deployed.cql_types):
            return None
        return cls(view, deployed)

    @cached_property
    def new_names(self) -> dict[str, str]:
        """The names of the columns that this edit renames, by their previous names."""
        old_columns = dict(self.deployed.columns)
        new_names = resolve_renames(self.view.declared.renames, [column.name for column in self.view.columns])
        return {old: new for old, new in new_names.items() if old in old_columns and self._is_oldest(old, new_names)}

    def _is_oldest(self, name: str, new_names: Mapping[str, str]) -> bool:
        """Return whether the table has none of the names that a column had before this one."""
        names = [old for old, new in new_names.items() if new == new_names[name] and old in dict(self.deployed.columns)]
        return name == names[-1]

    @cached_property
    def renamed(self) -> ViewLayout:
        """The previous layout with the new names. A dropped column whose name another one takes gets a suffix."""
        replaced_names = {name: name + _REPLACED_SUFFIX for name in self.new_names.values()}
        return rename_layout(self.deployed, replaced_names | self.new_names)

    @property
    def dropped_types(self) -> dict[str, str]:
        """The types of the columns that the view no longer has."""
        return {name: kind for name, kind in self.renamed.columns if name not in dict(self.view.layout.columns)}

    @property
    def added_types(self) -> dict[str, str]:
        """The types of its new columns."""
        return {name: kind for name, kind in self.view.layout.columns if name not in dict(self.renamed.columns)}

    @cached_property
    def derived_columns(self) -> dict[str, str]:
        """The new columns that follow from the other ones of a row, with their expressions."""
        return derive_columns(self.view, self.added_types)

    @property
    def null_columns(self) -> list[str]:
        """The new columns in which frozen rows have null."""
        return [name for name in self.added_types if not (self.converts_rows and name in self.derived_columns)]

    @property
    def retyped_names(self) -> list[str]:
        """The columns that get another SQL type."""
        old_types = dict(self.renamed.columns)
        return [name for name, kind in self.view.layout.columns if old_types.get(name, kind) != kind]

    @property
    def converts_rows(self) -> bool:
        """Whether frozen rows need a conversion, and it is possible. Of their primary key, only the time bucket may change."""
        old = self.renamed
        new = self.view.layout
        has_same_columns = (old.key, old.time, old.order) == (new.key, new.time, new.order)
        has_other_bucket = has_same_columns and old.bucket != new.bucket
        needs_cells = self.new_names or self.retyped_names or has_other_bucket or self.derived_columns
        has_same_cells = all(old.cql_types.get(name, kind) == kind for name, kind in new.cql_types.items())
        return bool(needs_cells) and (self._has_same_key or has_other_bucket) and has_same_cells

    @property
    def _has_same_key(self) -> bool:
        old = self.renamed
        new = self.view.layout
        return (old.partition_key, old.clustering_order) == (new.partition_key, new.clustering_order)

    def adjust_change(self, table: TableChange) -> TableChange:
        """Return the change of the Cassandra table as far as it affects frozen rows. Converted rows survive its replacement."""
        if not self.converts_rows:
            return table
        added = {name: self.view.layout.cql_types[name] for name in self.added_types}
        return TableChange(added=added, dropped=tuple(self.dropped_types))

    def read_values(self, cells: pa.Table) -> pa.Table:
        """Return the exact values of previous rows, with the new names."""
        return restore_rows(self.deployed, cells).rename_columns([name for name, _ in self.renamed.columns])

    def find_frozen(self, values: pa.Table, frozen: FrozenRows | None) -> Mask | None:
        """Return which of these rows the rebuild does not compute; None if they lack the time that decides that."""
        if frozen is None:
            return np.zeros(len(values), np.bool_)
        has_time = dict(self.renamed.columns).get(frozen.column, "").startswith(("TIMESTAMP", "DATE"))
        return find_frozen(values, frozen) if has_time else None

    def cast_column(self, values: pa.Table, name: str) -> tuple[pa.ChunkedArray, Mask]:
        """Return a column with its new type, and a mask of the values that the cast alters."""
        return cast_values(values[name], dict(self.renamed.columns)[name], dict(self.view.layout.columns)[name])

    def convert_values(self, cells: pa.Table) -> pa.Table:
        """Return the values of previous rows with the new names, types and columns."""
        values = self.read_values(cells)
        columns = {name: self.cast_column(values, name)[0] for name in self.retyped_names}
        values = with_columns(values, columns)
        kept = [(name, kind) for name, kind in self.view.layout.columns if name not in self.added_types]
        inputs = ", ".join(f"c{number}::{kind} AS {quote_name(name)}" for number, (name, kind) in enumerate(kept))
        for name, sql_type in self.added_types.items():
            expression = "NULL" if name in self.null_columns else self.derived_columns[name]
            query = f"FROM (FROM input SELECT {inputs}) SELECT {expression}::{carrier_type(sql_type)}"
            [columns[name]] = run_query(query, [values[name] for name, _ in kept])
        return with_columns(values, columns)

    def convert_cells(self, cells: pa.Table) -> pa.Table:
        """Return previous rows as rows of the new table. It needs `converts_rows`."""
        layout = self.view.layout
        places = {PLACE: cells[PLACE]} if layout.placed_columns else {}
        new_cells = store_rows(
            layout, with_columns(self.convert_values(cells), places), cells[ROW_ID].to_numpy(), partition=0
        )
        if not self._has_same_key:
            return with_columns(new_cells, {PARTITION: cells[PARTITION]})
        # With the previous primary key, including the partition, each row replaces its previous version.
        old_key = cells.select([*self.deployed.partition_key, *self.deployed.clustering]).columns
        return with_columns(new_cells, dict(zip((*layout.partition_key, *layout.clustering), old_key, strict=True)))


def rename_layout(layout: ViewLayout, new_names: Mapping[str, str]) -> ViewLayout:
    """Return a layout in which some columns have other names."""

    def rename(name: str) -> str:
        return new_names.get(name, name)

    return replace(
        layout,
        columns=tuple((rename(name), sql_type) for name, sql_type in layout.columns),
        key=tuple(map(rename, layout.key)),
        time=layout.time and rename(layout.time),
        order=tuple((rename(name), direction) for name, direction in layout.order),
    )


async def publish_converted_rows(
    kafka: KafkaSettings, view: PlannedView, deployment: DeploymentRecord, stored: KeyspaceReader, encoder: Encoder
) -> None:
    """Publish frozen rows with the new columns, as the first rows of the rebuild. This must precede altering the table.

    Raises:
        QueryError, PublishError: a server does not answer.
    """
    edit = ViewEdit.find(view, stored)
    if edit is None or not edit.converts_rows:
        return
    async with open_publisher(kafka) as publisher:
        for old_cells in stored.scan_view(view.name, edit.deployed.cql_types):
            is_frozen = edit.find_frozen(edit.read_values(old_cells), deployment.view_rebuild(view.name).frozen_rows)
            if is_frozen is None or not is_frozen.any():
                continue
            cells = edit.convert_cells(old_cells.filter(is_frozen))
            cells = cells.filter(~find_expired(view.layout, cells, kafka.clients.now_ms()))
            await publish_frozen_rows(publisher, encoder, view, cells, deployment.generation(view.name))
