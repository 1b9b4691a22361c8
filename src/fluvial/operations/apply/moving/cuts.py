"""Finds a consistent cut through the in-flight records, before a command replays them.

The ends of the logs were read one after another. So a shuffled record may be included although the record at which it was sent is
not. Each log is shortened until no such record remains; the records are then "causally closed".
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.transport.offsets import PartitionId
from fluvial.operations.apply.moving.settling import Stages
from fluvial.stream_apps.views.epochs.input import EPOCH_CHANNEL
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.operators.protocol import Flow, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage


class _Delivery(NamedTuple):
    """A shuffled record, and the record at which it was sent."""

    receiver: PartitionId
    offset: int
    sender: PartitionId
    sender_offset: int


def cut_in_flight(stages: Stages, batches: Sequence[RecordColumns]) -> list[RecordColumns]:
    """Return the longest causally closed prefixes of the in-flight records of some stages.

    They include all that the logs had before the first end was read.
    """
    own_batches = [((one.topic, one.partition), one) for one in batches if (one.topic, one.partition) in stages]
    ends = {place: stage.live_offset for place, stage in stages.items()}
    ends |= {place: records.next_offset for place, records in own_batches}
    deliveries = {one for place, records in own_batches for one in _list_deliveries(stages[place], records)}
    while orphans := [
        one for one in deliveries if one.offset < ends[one.receiver] and one.sender_offset >= ends[one.sender]
    ]:
        for orphan in orphans:
            ends[orphan.receiver] = min(ends[orphan.receiver], orphan.offset)
    return [before_offset(records, ends[place]) for place, records in own_batches]


def _list_deliveries(stage: PartitionStage, records: RecordColumns) -> Iterator[_Delivery]:
    """Yield the sender of each shuffled message in a batch. The records of a table have none."""
    if stage.plan.tables:
        return
    views = stage.operators_of(ViewOperator)
    routes = views[0].route_records(Flow(records, stage.validate(records)[0], 0, StageOutput()))
    parts = {(name, one.view.name): one.view for view in views for one in view.runners for name in one.recipients}
    for address, part in parts.items():
        for piece in routes.get(address, ()):
            channel, partition = piece.sender
            place = min(part.tables) if channel == EPOCH_CHANNEL else part.exchanges[channel].inputs[0].traits.place
            offset = int(records.offset[piece.row])
            yield _Delivery(
                (records.topic, records.partition), offset, (part.topics[place], partition), piece.position[0]
            )
