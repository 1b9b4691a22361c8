"""`Cells`, the common form to which the copier reduces all formats of external topics, so that one conversion serves all.

Here, a "cell" is the value that a document has at a declared path, such as ``a.b``, written as text. The module also defines the
interface of the formats' decoders.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, time
from decimal import Decimal
from typing import Any, Protocol, runtime_checkable

import numpy as np

from fluvial.base.formats.columnar.columns import concat_spans, spans_from_strings
from fluvial.base.formats.columnar.records import I64, U8, Mask, RecordColumns, RowError, Spans, StringLists
from fluvial.producers.convert.json_scanner import LIST, MISSING, NESTED_LIST, OBJECT, SCALAR
from fluvial.producers.convert.written_values import WrittenNumber
from fluvial.producers.external.logical_types import EncodedTime
from fluvial.producers.files.record_paths import resolve_path, value_at

DECODE = "decode"
# A value that is a time according to its schema.
TypedTime = EncodedTime | date


class RecordFormat(Protocol):
    """Decodes the values of records."""

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors. Records that are null or have an error give None.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        ...


@runtime_checkable
class AliasingFormat(Protocol):
    """A `RecordFormat` whose schemas can list the old names of a field."""

    def expect_names(self, names: Collection[str]) -> None:
        """From now on, return a renamed field under its old name if only the old name is among ``names``."""


class CompositeValue(dict[str, Any]):
    """An object that stands for one ``text``, such as a date with year, month and day. Paths can name it, or its parts."""

    def __init__(self, parts: Mapping[str, Any], text: str) -> None:
        super().__init__(parts)
        self.text = text


@dataclass(frozen=True, slots=True)
class Cells:
    """The values at p paths in n documents. Methods take a path as its index.

    Attributes:
        shape: [p, n], whether a value is `MISSING`, a `SCALAR`, a `LIST`, a `NESTED_LIST` or an `OBJECT`.
        first: [p, n], the index of a value's first text in ``items``.
        count: [p, n], the number of its texts.
        items: the texts of all scalars and list items.
        times: the original values of the items that are a `TypedTime`, by the indexes of path and item.
    """

    shape: U8
    first: I64
    count: I64
    items: Spans
    times: Mapping[int, Mapping[int, TypedTime]] = field(default_factory=dict)

    def is_typed_time(self, path: int) -> Mask:
        """Return which documents have a typed time at a path."""
        is_time: Mask = (self.shape[path] == SCALAR) & np.isin(self.first[path], list(self.times.get(path, ())))
        return is_time

    def with_times_as(self, path: int, write: Callable[[TypedTime], bytes]) -> "Cells":
        """Return these cells with other texts for the typed times at a path."""
        if not (times := self.times.get(path)):
            return self
        order = np.arange(len(self.items))
        order[list(times)] = len(self.items) + np.arange(len(times))
        texts = spans_from_strings([write(value) for value in times.values()])
        return replace(self, items=concat_spans([self.items, texts]).take(order))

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
        """Return these cells, with the documents at ``rows`` replaced by those of ``other``.

        Neither may have ``times``. The arrays are changed in place.
        """
        self.shape[:, rows], self.count[:, rows] = other.shape, other.count
        self.first[:, rows] = other.first + len(self.items)
        return Cells(self.shape, self.first, self.count, concat_spans([self.items, other.items]))


def cells_of_documents(documents: Sequence[Any], paths: Sequence[str]) -> Cells:
    """Return the cells of decoded records. None is a record without values."""
    items: list[bytes | None] = []
    shapes: list[int] = []
    counts: list[int] = []
    times: dict[int, dict[int, TypedTime]] = {}

    def add_item(path: int, value: Any) -> None:
        if isinstance(value, TypedTime):
            times.setdefault(path, {})[len(items)] = value
        items.append(None if value is None else cell_text(value))

    for number, path in enumerate(paths):
        values = [find_value(document, path) for document in documents]
        present = [value for value in values if value is not None]
        types = set(map(type, present))
        if types <= {str, int, bool}:  # most columns, whose values then need no inspection
            items += [b"%d" % value for value in present] if types == {int} else map(cell_text, present)
            shapes += [MISSING if value is None else SCALAR for value in values]
            counts += [0 if value is None else 1 for value in values]
            continue
        for value in values:
            if value is None or is_object(value):
                shape, count = MISSING if value is None else OBJECT, 0
            elif not isinstance(value, list):
                shape, count = SCALAR, 1
                add_item(number, value)
            elif any(is_object(item) or isinstance(item, list) for item in value):
                shape, count = NESTED_LIST, 0
            else:
                shape, count = LIST, len(value)
                for item in value:
                    add_item(number, item)
            shapes.append(shape)
            counts.append(count)
    size = len(paths), len(documents)
    sizes = np.array(counts, np.int64)
    first = np.cumsum(sizes) - sizes
    return Cells(
        np.array(shapes, np.uint8).reshape(size),
        first.reshape(size),
        sizes.reshape(size),
        spans_from_strings(items),
        times,
    )


def is_object(value: Any) -> bool:
    """Return whether a value has members, and no text of its own."""
    return isinstance(value, dict) and not isinstance(value, CompositeValue)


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
    if isinstance(value, Decimal):  # str() writes 0.00000000 as 0E-8
        return format(value, "f").encode()
    if isinstance(value, (WrittenNumber, CompositeValue)):
        return value.text.encode()
    return (value.isoformat() if isinstance(value, (date, time, EncodedTime)) else str(value)).encode()
