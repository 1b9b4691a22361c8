"""Detects a Python function that has answered differently when a worker repeated its work.

After a crash, a pause or an interruption, a sender continues from an earlier state, and receivers drop the records that it
repeats. If these differ from the first ones, its later removals no longer match what the receivers have. So both sides keep a
checksum of the rows that have passed an exchange, and each barrier compares them. Views without functions have none.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.errors import FluvialError
from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.declare.functions import restore_names
from fluvial.stream_apps.views.messages.shuffle import Stream, choose_partitions
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, Exchange
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.storage.segments import deserialize_rows

_MODULUS = 1 << 63


class ShuffleChecksums:
    """Those of one part in one partition. Each is the sum of the hashes of the rows that are added and not removed."""

    def __init__(self, view: PlannedView, partitions: Mapping[str, int]) -> None:
        self._view = view
        self._partition_counts = partitions
        # By exchange, and by the partition of the receiver or sender.
        self._sent: dict[tuple[int, int], int] = {}
        self._received: dict[tuple[int, int], int] = {}

    @property
    def _partitions(self) -> int:
        """Only on demand: `fluvial apply` prepares the state of a table's partition without knowing other topics."""
        return self._partition_counts[self._view.shuffle_topic]

    def add_sent(self, exchanged: Mapping[int, pa.Table]) -> None:
        """Count the changes of a refresh, by the numbers of their exchanges."""
        for number, changes in exchanged.items():
            exchange = self._view.nodes[number]
            assert isinstance(exchange, Exchange)
            sums = np.zeros(self._partitions, np.int64)
            np.add.at(sums, choose_partitions(exchange, changes, self._partitions), _weigh(changes, exchange.columns))
            for partition, checksum in enumerate(sums.tolist()):
                self._sent[number, partition] = (self._sent.get((number, partition), 0) + checksum) % _MODULUS

    def list_sent(self, exchange: int) -> list[int]:
        """Return what a barrier must tell each partition."""
        return [self._sent.get((exchange, partition), 0) for partition in range(self._partitions)]

    def check(self, stream: Stream) -> None:
        """Count the changes of a stream, or compare the checksum of a barrier.

        Raises:
            FluvialError: the sender has other rows than it has sent.
        """
        lane = (stream.exchange, stream.sender)
        if stream.epoch is not None and stream.checksum != self._received.get(lane, 0):
            raise self._explain_difference()
        if stream.epoch is not None or not stream.content.size:
            return
        columns = self._view.nodes[stream.exchange].columns
        try:
            changes = deserialize_rows(stream.content).rename_columns([ID, SIGN, *columns])
            changes.validate(full=True)
        except (pa.ArrowInvalid, OSError):  # it is made of the pieces of two different streams
            raise self._explain_difference() from None
        self._received[lane] = (self._received.get(lane, 0) + int(_weigh(changes, columns).sum())) % _MODULUS

    def _explain_difference(self) -> FluvialError:
        name = self._view.name
        functions = restore_names(" or ".join(self._view.stored_function_names))
        return FluvialError(
            f"view {name} cannot continue: function {functions} has answered differently "
            "for the same arguments when a worker repeated its work",
            hint=f"make its result follow from its arguments alone, and run `fluvial apply --rebuild {name}`",
        )

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {"sent": _as_array(self._sent), "received": _as_array(self._received)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._sent, self._received = (
            {(exchange, partition): checksum for exchange, partition, checksum in arrays[name].tolist()}
            for name in ("sent", "received")
        )


def _weigh(changes: pa.Table, columns: Sequence[str]) -> I64:
    return hash_contents(changes, (ID, *columns)) * numbers_of(changes, SIGN)


def _as_array(checksums: Mapping[tuple[int, int], int]) -> I64:
    return np.array([(*lane, checksum) for lane, checksum in checksums.items()], np.int64).reshape(-1, 3)
