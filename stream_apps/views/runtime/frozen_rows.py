"""Tells the rows that a rebuild has left as they were from those that it computes."""

import pyarrow as pa

from fluvial.formats.columnar.records import Mask
from fluvial.stream_apps.views.plan.nodes import Access
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import take_rows
from fluvial.stream_apps.views.storage.hashing import positions_of
from fluvial.transport.deployment import DeploymentRecord, FrozenRows


def find_frozen(rows: pa.Table, frozen: FrozenRows) -> Mask:
    """Return which rows are frozen. Those without a time never are."""
    return positions_of(rows, Access(position=frozen.column)) < 1000 * frozen.before_ms


def drop_frozen(view: PlannedView, last_changes: pa.Table, deployment: DeploymentRecord) -> pa.Table:
    """Return the changes of a view's last node that it may publish. The others may lack expired events."""
    rebuild = deployment.rebuilds.get(view.name)
    if rebuild is None or (frozen := rebuild.frozen_rows) is None:
        return last_changes
    outputs = {column.name: output for column, output in zip(view.columns, view.outputs, strict=True)}
    return take_rows(last_changes, ~find_frozen(last_changes, FrozenRows(outputs[frozen.column], frozen.before_ms)))
