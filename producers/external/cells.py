"""The values at some paths of records, as texts. Every format is reduced to these, so one conversion serves all."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, time
from typing import Any, Protocol

import numpy as np

from fluvial.columns import concat_spans, spans_from_strings
from fluvial.producers.external.json_scanner import LIST, MISSING, NESTED_LIST, OBJECT, SCALAR
from fluvial.producers.files.record_paths import resolve_path, value_at
from fluvial.records import I64, U8, RecordColumns, RowError, Spans, StringLists

DECODE = "decode"


class RecordFormat(Protocol):
    """Decodes the values of records."""

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors. Records that are null or have an error give None.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        ...


class WrittenNumber(float):
    """A number that remembers its text, so that a string field gets 1.10 and not 1.1."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


@dataclass(frozen=True, slots=True)
class Cells:
    """The values at p paths in n documents. Each has a ``shape``, and is ``count`` of the ``items`` from ``first`` on: [p, n]."""

    shape: U8
    first: I64
    count: I64
    items: Spans

    def scalars(self, path: int) -> Spans:
        """Return the values at a path; null where there is none, or an object or a list."""
        is_scalar = self.shape[path] == SCALAR
        if is_scalar.all():
            return self.items.take(self.first[path])
        start, length = np.zeros(len(is_scalar), np.int64), np.full(len(is_scalar), -1, np.int64)
        items = self.first[path][is_scalar]
        start[is_scalar], length[is_scalar] = self.items.start[items], self.items.length[items]
        return Spans(self.items.buffer, start, length)

    def lists(self, path: int) -> StringLists:
        """Return the lists at a path. A scalar is a list of one item; all other values are empty lists."""
        counts = np.where(np.isin(self.shape[path], (SCALAR, LIST)), self.count[path], 0)
        offsets = np.concatenate(([0], np.cumsum(counts)))
        items = np.repeat(self.first[path] - offsets[:-1], counts) + np.arange(offsets[-1])
        return StringLists(offsets, self.items.take(items))

    def with_rows(self, rows: I64, other: "Cells") -> "Cells":
        """Return these cells with those of ``other`` in some rows. The arrays are changed in place."""
        self.shape[:, rows], self.count[:, rows] = other.shape, other.count
        self.first[:, rows] = other.first + len(self.items)
        return Cells(self.shape, self.first, self.count, concat_spans([self.items, other.items]))


def cells_of_documents(documents: Sequence[Any], paths: Sequence[str]) -> Cells:
    """Return the cells of decoded records. None is a record without values."""
    items: list[bytes | None] = []
    shapes, counts = [], []
    for path in paths:
        for document in documents:
            value = find_value(document, path)
            if value is None or isinstance(value, dict):
                shape, count = MISSING if value is None else OBJECT, 0
            elif not isinstance(value, list):
                shape, count = SCALAR, 1
                items.append(cell_text(value))
            elif any(isinstance(item, dict | list) for item in value):
                shape, count = NESTED_LIST, 0
            else:
                shape, count = LIST, len(value)
                items += (None if item is None else cell_text(item) for item in value)
            shapes.append(shape)
            counts.append(count)
    size = len(paths), len(documents)
    sizes = np.array(counts, np.int64)
    first = np.cumsum(sizes) - sizes
    return Cells(
        np.array(shapes, np.uint8).reshape(size), first.reshape(size), sizes.reshape(size), spans_from_strings(items)
    )


def find_value(document: Any, path: str) -> Any:
    """Return the value at a path, or None."""
    if document is None:
        return None
    if "." not in path:
        return document.get(path)
    steps = resolve_path(document, path)
    return None if steps is None else value_at(document, steps)


def cell_text(value: Any) -> bytes:
    """Return a scalar as JSON writes it, without quotes. A text that is not Unicode gives bytes that are not UTF-8."""
    if isinstance(value, str):
        return value.encode(errors="surrogatepass")
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, bytes):
        return value
    if isinstance(value, WrittenNumber):
        return value.text.encode()
    return (value.isoformat() if isinstance(value, date | time) else str(value)).encode()
