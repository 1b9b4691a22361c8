"""Distinct counts: HyperLogLog with 2¹² registers (Flajolet, Fusy, Gandouet, Meunier, 2007).

Eight neighbouring registers share an entry, with a byte each.
"""

import math
from collections.abc import Mapping
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import FieldHash, SketchAggregate, entry_of

PRECISION = 12
REGISTERS = 1 << PRECISION
RANK_BITS = 64 - PRECISION


class Distinct(SketchAggregate):
    """The number of different values of a field, with a standard error of 1.6 %."""

    inputs: ClassVar[Mapping[str, type]] = {"field": FieldHash}
    result_type = int
    is_null_if_empty = False
    is_nullable = False

    def add(self, state: Any, entries: Any, time: int, hashed: int) -> None:
        register, rank = hashed >> RANK_BITS & (REGISTERS - 1), 1
        while rank <= RANK_BITS and not hashed >> (RANK_BITS - rank) & 1:
            rank += 1
        _raise_register(entry_of(entries, register >> 3), register & 7, rank)

    def merge(self, state: Any, entries: Any, other: Any, other_entries: Any) -> None:
        for entry in other_entries:
            group = entry_of(entries, entry.key)
            for byte in range(8):
                _raise_register(group, byte, entry.value >> 8 * byte & 255)

    def result(self, state: Any, entries: Any) -> Any:
        total, empty = 0.0, REGISTERS
        for entry in entries:
            for byte in range(8):
                rank = entry.value >> 8 * byte & 255
                if rank:
                    total += 1.0 / (1 << rank)
                    empty -= 1
        estimate = 0.7213 / (1.0 + 1.079 / REGISTERS) * REGISTERS * REGISTERS / (total + empty)
        if estimate < 2.5 * REGISTERS and empty > 0:
            estimate = REGISTERS * math.log(REGISTERS / empty)
        return round(estimate)


def _raise_register(group: Any, byte: int, rank: int) -> None:
    before = group.value >> 8 * byte & 255
    if rank > before:
        group.value += (rank - before) << 8 * byte
