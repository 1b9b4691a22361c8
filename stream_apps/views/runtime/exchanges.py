"""Sends and receives the shuffled messages of one view in one partition.

`ViewRunner` uses it for the exchanges of its plan. Their messages go through the shuffle topic, unless there is only one task.
That task would send them to itself, so it receives them in memory.
"""

from collections.abc import Mapping, Sequence

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.dataflow import (
    Refreshed,
)
from fluvial.stream_apps.views.epochs.input import EpochInput
from fluvial.stream_apps.views.messages.shuffle import (
    Barrier,
    Message,
    Piece,
    Purge,
    Receiver,
    Sender,
    partition_changes,
    partition_remaining_rows,
)
from fluvial.stream_apps.views.runtime.shuffle_checksums import ShuffleChecksums
from fluvial.stream_apps.worker.operators.protocol import Arrays


class Exchanges:
    """Turns the output of a view's exchanges into messages, and passes received messages to the view's input.

    Attributes:
        are_local: whether it receives its own messages in memory.
    """

    def __init__(self, view: PlannedView, place: str, epoch_input: EpochInput, partitions: Mapping[str, int]) -> None:
        """``place`` is a table or `SHUFFLE`, and ``partitions`` has the number of partitions of each topic."""
        self._view = view
        self._input = epoch_input
        self._partitions = partitions
        self._is_receiver = place == SHUFFLE
        self._receiver = Receiver()
        self._checksums = ShuffleChecksums(view) if view.stored_function_names and SHUFFLE in view.topics else None
        self.are_local = (
            self._is_receiver
            and any(exchange.can_be_local for exchange in view.exchanges.values())
            and partitions[view.shuffle_topic] == 1
        )

    def list_messages(
        self, computed: Refreshed, barriers: Mapping[int, int], horizon_ms: int
    ) -> dict[int, list[tuple[int, Message]]]:
        """Return `Refresh.messages`. Each exchange sends its changes first, then its erasures, and last any barrier."""
        by_exchange: dict[int, list[tuple[int, Message]]] = {}
        for number in sorted({*computed.exchanged, *computed.remaining_rows, *computed.purged, *barriers}):
            partitions = self._partitions[self._view.shuffle_topic]
            messages = by_exchange[number] = []
            if (changes := computed.exchanged.get(number)) is not None:
                messages += partition_changes(self._view.exchanges[number], changes, partitions)
                if self._checksums is not None:
                    self._checksums.add_sent(number, changes, partitions)
            for mark, rows in computed.remaining_rows.get(number, {}).items():
                messages += partition_remaining_rows(self._view.exchanges[number], mark, rows, partitions)
            if number in computed.purged:
                messages += [(partition, Purge()) for partition in range(partitions)]
            for partition in range(partitions) if number in barriers else ():
                checksum = None if self._checksums is None else self._checksums.find_sent(number, partition)
                messages.append((partition, Barrier(barriers[number], horizon_ms, checksum)))
        return by_exchange

    def assemble(self, pieces: Sequence[Piece]) -> Mapping[int, Sequence[tuple[Sender, Message]]]:
        """Return the new messages that some pieces complete, by the row of the record in its batch. Repetitions are dropped."""
        return self._receiver.receive(pieces)

    def receive(self, sender: Sender, message: Message, offset: int) -> bool:
        """Pass a shuffled message to the input. Return whether it is a barrier that makes a refresh due."""
        if self._checksums is not None:
            self._checksums.check(sender, message)
        match message:
            case Barrier(epoch, horizon_ms):
                self._input.horizons.add_barrier(sender, epoch, horizon_ms)
                return self._input.receive_barrier(sender, epoch, offset)
            case _:
                self._input.receive(sender, message)
                return False

    def receive_own(self, computed: Refreshed, barriers: Mapping[int, int], offset: int) -> bool:
        """Receive what the nodes send, as if it had come at an offset. Return whether they must run again."""
        is_triggered = False
        for number, messages in self.list_messages(computed, barriers, 0).items():
            for _, message in messages:
                is_triggered |= self.receive(Sender(number), message, offset)
        computed.exchanged.clear()  # free the memory early
        return is_triggered

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {
            **(with_prefix("checksums", self._checksums.state()) if self._checksums else {}),
            **(with_prefix("input", self._receiver.state()) if self._is_receiver else {}),
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        if self._checksums is not None:
            self._checksums.restore(part_of("checksums", arrays))
        if self._is_receiver:
            self._receiver.restore(part_of("input", arrays))
