"""Compare recomputed rows with stored ones, bit by bit."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64
from fluvial.base.query import QueryTable

PROVENANCE = ("generation", "source_partition", "source_offset")


@dataclass(frozen=True, slots=True)
class RowDifferences:
    """The result of comparing two tables with the same columns, as row numbers.

    ``same`` and ``changed`` are pairs int64[n, 2] (left, right), ordered by the left number. ``left`` and ``right`` are
    rows that exist only on that side.
    """

    same: I64
    changed: I64
    left: I64
    right: I64


def compare_rows(primary_key: Sequence[str], left: pa.Table, right: pa.Table) -> RowDifferences:
    """Match rows by primary key and compare values by the bit, except `PROVENANCE` and columns of one side only."""
    keys = list(primary_key)
    left_keys = left.select(keys).append_column("left", pa.array(np.arange(len(left))))
    right_keys = right.select(keys).append_column("right", pa.array(np.arange(len(right))))
    both = left_keys.join(right_keys, keys, join_type="full outer")
    left_rows, right_rows = (both[side].fill_null(-1).to_numpy().astype(np.int64) for side in ("left", "right"))
    is_paired = (left_rows >= 0) & (right_rows >= 0)
    pairs = np.stack([left_rows[is_paired], right_rows[is_paired]], axis=1)
    pairs = pairs[np.argsort(pairs[:, 0], kind="stable")]
    values = [n for n in left.column_names if n in right.column_names and n not in keys and n not in PROVENANCE]
    is_same = np.ones(len(pairs), np.bool_)
    for name in values:
        is_same &= _equal(left[name].take(pairs[:, 0]), right[name].take(pairs[:, 1]))
    return RowDifferences(
        pairs[is_same], pairs[~is_same], np.sort(left_rows[right_rows < 0]), np.sort(right_rows[left_rows < 0])
    )


def primary_key(table: QueryTable) -> list[str]:
    """Return the columns that identify a row, without the bucket."""
    return [*(name for name, _ in table.key), *table.then, *([table.time] if table.bucket else [])]


def only_newer(differences: RowDifferences, recomputed: pa.Table, present: pa.Table) -> RowDifferences:
    """Return the differences of latest rows, in which a row only counts as changed if its event is newer than the table's."""
    left, right = differences.changed.T
    time, offset = (
        recomputed[name].to_numpy()[left] - present[name].fill_null(0).to_numpy()[right]
        for name in ("window_start", "source_offset")
    )
    is_newer = (time > 0) | ((time == 0) & (offset > 0))
    same = np.concatenate([differences.same, differences.changed[~is_newer]])
    return replace(differences, same=same[np.argsort(same[:, 0])], changed=differences.changed[is_newer])


def _equal(left: pa.ChunkedArray, right: pa.ChunkedArray) -> Any:
    if pa.types.is_list(left.type):
        return np.array(
            [(x or None) == (y or None) for x, y in zip(left.to_pylist(), right.to_pylist(), strict=True)], np.bool_
        )
    if pa.types.is_floating(left.type) and pa.types.is_floating(right.type):
        x, y = (_bits(c) for c in (left, right))
        return np.asarray((x == y) & (left.is_null().to_numpy() == right.is_null().to_numpy()))
    equal = pc.or_(pc.fill_null(pc.equal(left, right), False), pc.and_(left.is_null(), right.is_null()))
    return np.asarray(equal.to_numpy(), np.bool_)


def _bits(column: pa.ChunkedArray) -> I64:
    numbers = column.fill_null(0.0).to_numpy().astype(np.float64)
    numbers = np.where(np.isnan(numbers), np.nan, numbers)
    return numbers.view(np.int64)
