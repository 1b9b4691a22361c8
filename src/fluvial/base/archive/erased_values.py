"""Removes an erased id from rows that are about many ids, such as the list of the most active authors of an hour."""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.results.layout import EXACT
from fluvial.base.transport.erased import ErasedWindows, hash_id

# It takes the place of a text, so that the other items of a list keep their ranks. A number becomes null.
PLACEHOLDER = "(erased)"


def redact_values(columns: Mapping[str, pa.Array], erased: Sequence[ErasedWindows]) -> dict[str, pa.Array]:
    """Return the columns of a pipeline's rows, without the ids that are erased from its aggregates."""
    redacted = dict(columns)
    for windows in erased:
        # The pipeline may have other columns by now, or a view may have replaced it.
        if windows.part == "values" and windows.field in columns and EXACT not in columns:
            starts = columns["window_start"].cast(pa.timestamp("ms", "UTC")).cast(pa.int64())
            is_old = starts.fill_null(0).to_numpy() <= windows.until_ms
            if is_old.any():
                redacted[windows.field] = _redact(redacted[windows.field], is_old, windows)
    return redacted


def _redact(values: pa.Array, is_old: Mask, windows: ErasedWindows) -> pa.Array:
    if pa.types.is_list(values.type):
        lengths = values.value_lengths().fill_null(0).to_numpy()
        items = _redact(values.flatten(), np.repeat(is_old, lengths), windows)
        offsets = pa.array(np.append(0, np.cumsum(lengths)), pa.int32())
        return pa.ListArray.from_arrays(offsets, items, values.type, mask=values.is_null())
    is_text = values.type in (pa.string(), pa.binary())
    texts = (values if is_text else values.cast(pa.string())).cast(pa.binary())
    candidates = texts.filter(pa.array(is_old)).drop_null().unique().to_pylist()
    ids = pa.array([text for text in candidates if hash_id(windows.salt, text) in windows.hashes], pa.binary())
    is_erased = pc.and_(pc.is_in(texts, ids), pa.array(is_old))
    return pc.if_else(is_erased, pa.scalar(PLACEHOLDER if is_text else None, values.type), values)
