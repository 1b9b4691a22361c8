"""Gives the runner of a new or rebuilt view its first input: the rows that its table and the views that it reads have already.

`ViewOperator` calls it. All that a runner begins with decides its state, and so is added to its "lineage": the checksum by which
two runners of a plan are known to have the same state.
"""

from collections.abc import Iterator, Mapping
from itertools import chain

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.dataflow.dataflow import (
    RefreshRequest,
)
from fluvial.stream_apps.views.messages.shuffle import (
    Changes,
    Sender,
)
from fluvial.stream_apps.views.runtime.frozen_rows import FrozenScan
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner, compute_checksum
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, with_sign
from fluvial.stream_apps.views.storage.file_format import deserialize_rows, serialize_taken
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays


def add_table_rows(runner: ViewRunner, table: StoredTable, frozen: Mapping[str, Arrays]) -> None:
    """Give a new runner the stored rows of its table.

    ``frozen`` has the states that summarize the table's expired events, by the digests of their steps.
    """
    runner.input.begin_with(table)
    contents = [repr(table.history.to_json()).encode()]
    if horizon_ms := table.history.horizon_ms:
        runner.input.horizons.add_mark(-1, horizon_ms)
        runner.expiry.inherit(horizon_ms, frozen)
        contents.append(repr([step in frozen for step in runner.expiry.describe_frozen()]).encode())
    statistics = (page.statistics for run in table.store.runs for page in run.pages)
    runner.extend_lineage(compute_checksum(chain(contents, statistics)))


def add_scanned_rows(
    runner: ViewRunner, running: Mapping[str, ViewRunner], table: StoredTable | None, scanned: Mapping[str, FrozenScan]
) -> None:
    """Give a new runner the rows of the views that it reads.

    Args:
        runner: the new runner.
        running: by name, the runners of those views that continue a state, and so will not publish their present rows again.
        table: its partition of the table, unless it is in the shuffle topic.
        scanned: by name, the frozen rows of the views that it reads.
    """

    def receive(number: int, stream: pa.Buffer) -> None:
        runner.extend_lineage(compute_checksum([stream]))
        runner.input.receive(Sender(number), Changes(stream))

    for number, scan in runner.input.view_scans.items():
        if (frozen := scanned.get(scan.view_name)) is not None:
            runner.scans.cutoffs.add(scan.view_name, frozen.cutoffs)
            runner.extend_lineage(compute_checksum([repr(frozen.cutoffs).encode()]))
            for rows in frozen.read(scan):
                receive(number, serialize_taken(rows, np.arange(len(rows))))
        if scan.view_name in running:
            for rows in read_published(running[scan.view_name], running, table):
                receive(number, runner.scans.serialize(number, rows))


def read_published(
    runner: ViewRunner, running: Mapping[str, ViewRunner], table: StoredTable | None
) -> Iterator[pa.Table]:
    """Yield the rows that a runner has published in its partition. Its plan must satisfy `can_read_output`.

    The nodes can only list their rows when they have no work left. So a copy of the runner finishes that work, and what
    this would publish is subtracted from the rows of the copy. ``running`` has the runners of the views that it reads.
    """

    def read_scanned(number: int) -> Iterator[pa.Table]:
        published = read_published(running[runner.input.view_scans[number].view_name], running, table)
        return (deserialize_rows(runner.scans.serialize(number, rows)) for rows in published)

    copy = runner.copy_for(runner.recipients)
    unpublished = runner.open_outbox()
    while copy.outbox:
        unpublished.hold(copy.outbox.release(None))
    if table is not None:
        copy.input.pass_replacements(table)
    for _ in copy.input.admit_everything():
        request = RefreshRequest(
            is_backlog=False,
            table=table,
            is_table_ahead=copy.input.is_table_ahead,
            find_frontiers=runner.find_frontiers,
        )
        unpublished.hold(copy.dataflow.refresh(request).last_changes)
    final_rows = copy.dataflow.read_output(table, read_scanned)
    if not unpublished:
        yield from final_rows
        return
    # Without the final rows, the net effect of the unpublished changes is the removal of all published rows.
    for rows in final_rows:
        unpublished.hold(with_sign(rows, REMOVED))
    while unpublished:
        if (removals := unpublished.release(None)) is not None:
            yield with_sign(removals, ADDED)
