"""What a view's runner returns to its operator for a batch of records: the outcome of each refresh."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from fluvial.base.formats.columnar.records import Column
from fluvial.stream_apps.views.messages.marks import (
    ErasureMark,
)
from fluvial.stream_apps.views.messages.shuffle import (
    Message,
)
from fluvial.stream_apps.views.storage.changes import Failure


@dataclass(slots=True)
class Refresh:
    """The output of one refresh.

    Attributes:
        offset: the offset of the record that has caused it, which becomes the version of the published rows.
        time_ms: the broker time of that record.
        changes: the rows to add to the view and to remove from it.
        messages: what to send through the shuffle topic, by the number of the exchange, each with its receiving partition.
        failures: the rows and groups that the nodes have left out. They become dead letters.
        finished_before: if it has finished an epoch, that epoch includes all records before this offset.
        ended_epoch: the number of that epoch, if all partitions share it; otherwise 0.
        ends_purge: whether that epoch has had an erasure.
        remaining_rows: for each erasure, the rows of the view that have survived it; see `dataflow.erasures`.
        horizons: for each table, the time before which its events have expired, as of that epoch or of its own barriers.
        next_generation: if its record is the mark of a switchover, the generation of the view that takes over.
    """

    offset: int
    time_ms: int
    changes: pa.Table | None = None
    messages: Mapping[int, Sequence[tuple[int, Message]]] = field(default_factory=dict)
    failures: Sequence[Failure] = ()
    finished_before: int | None = None
    ended_epoch: int = 0
    ends_purge: bool = False
    remaining_rows: Mapping[ErasureMark, pa.Table | None] = field(default_factory=dict)
    horizons: Mapping[str, int] = field(default_factory=dict)
    next_generation: int | None = None


@dataclass(slots=True)
class RunnerOutput:
    """What a runner has made of a batch of records. Here, a row is the index of a record in that batch.

    Attributes:
        refreshes: its refreshes, by the row of the record that has caused each.
        alerts: the alerts that fire or resolve, as columns.
        shuffled_rows: the rows of the records that carry shuffled data for this runner.
        new_rows: those of them whose data it had not received before.
        erasures: how many of the refreshes have worked on an erasure; see `Operator.erasures`.
        has_new_progress: False if the batch has at most added to the changes that wait for an epoch.
    """

    refreshes: dict[int, Refresh] = field(default_factory=dict)
    alerts: list[Mapping[str, Column]] = field(default_factory=list)
    shuffled_rows: Collection[int] = ()
    new_rows: Collection[int] = ()
    erasures: int = 0
    has_new_progress: bool = False
