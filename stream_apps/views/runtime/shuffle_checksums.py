"""Detects a Python function that has answered differently when a worker repeated its work.

After a crash, a pause or an interruption, a sender continues from an earlier state, and receivers drop the records that it
repeats. If these differ from the first ones, its later removals no longer match what the receivers have. So both sides keep a
checksum of the rows that have passed an exchange, and each barrier compares them. Views without functions have none.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import FluvialError
from fluvial.stream_apps.checkpoints.snapshots import State, rows_as_array
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.shuffle import Barrier, Changes, Message, Sender, choose_partitions
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.storage.segments import deserialize_rows
from fluvial.stream_apps.worker.operators.protocol import Arrays

_MODULUS = 1 << 63


class _StoredChecksum(NamedTuple):
    """A row of the arrays ``sent`` and ``received``."""

    exchange: int
    partition: int
    checksum: int


class ShuffleChecksums:
    """The checksums of a view in one partition. Each is the sum of the hashes of the rows that are added and not removed."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        # By exchange, and by the partition of the receiver or sender.
        self._sent: dict[tuple[int, int], int] = {}
        self._received: dict[tuple[int, int], int] = {}

    def add_sent(self, number: int, changes: pa.Table, partitions: int) -> None:
        """Add the changes that are sent through the exchange with this number to the checksums of their receiving partitions."""
        exchange = self._view.exchanges[number]
        sums = np.zeros(partitions, np.int64)
        np.add.at(sums, choose_partitions(exchange, changes, partitions), _weigh(changes, exchange.columns))
        for partition, checksum in enumerate(sums.tolist()):
            self._sent[number, partition] = (self.find_sent(number, partition) + checksum) % _MODULUS

    def find_sent(self, exchange: int, partition: int) -> int:
        """Return the checksum of all that was sent to a partition, which the next barrier carries."""
        return self._sent.get((exchange, partition), 0)

    def check(self, sender: Sender, message: Message) -> None:
        """Count changes, or compare the checksum of a barrier.

        Raises:
            FluvialError: the sender has other rows than it has sent.
        """
        checksum = self._received.get(sender, 0)
        match message:
            case Barrier() if (message.checksum or 0) != checksum:
                raise self._explain_difference()
            case Changes(stream):
                columns = self._view.exchanges[sender.channel].columns
                try:
                    changes = deserialize_rows(stream).rename_columns([ID, SIGN, *columns])
                    changes.validate(full=True)
                except pa.ArrowInvalid, OSError:  # it is made of the pieces of two different streams
                    raise self._explain_difference() from None
                self._received[sender] = (checksum + int(_weigh(changes, columns).sum())) % _MODULUS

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
            {(row.exchange, row.partition): row.checksum for row in map(_StoredChecksum._make, arrays[name].tolist())}
            for name in ("sent", "received")
        )


def _weigh(changes: pa.Table, columns: Sequence[str]) -> I64:
    return hash_contents(changes, (ID, *columns)) * numbers_of(changes, SIGN)


def _as_array(checksums: Mapping[tuple[int, int], int]) -> I64:
    return rows_as_array(_StoredChecksum, ((*route, checksum) for route, checksum in checksums.items()))
