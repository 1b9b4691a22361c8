"""Reads the objects of a JSON file for an import, whether they are one per line, in an array or one after the other.

A fast parser reads all numbers with a fraction as doubles. If a column needs their exact digits or spelling, the affected records
are parsed again. Typed values such as MongoDB's ``{"$numberInt": "1"}`` are unwrapped.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from pydantic_core import from_json

from fluvial.producers.convert.json_values import load_json
from fluvial.producers.convert.written_values import EXACT_DIGITS, Exactness, parse_float
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.json_objects import split_objects
from fluvial.producers.files.record_file import RecordBatch, truncated_batch
from fluvial.producers.files.record_paths import Record
from fluvial.producers.files.rejections import Cause, InvalidRow, RejectedLine
from fluvial.producers.files.source_files import NOT_UTF8
from fluvial.producers.files.text_files import TextBlockReader
from fluvial.producers.files.typed_json import TYPED_VALUE, plain_value

_BEGINNING_BYTES = 1 << 18
_LONG_NUMBER = re.compile(rb"[\d.]{%d}" % (EXACT_DIGITS + 1))
# The numbers whose text `parse_float` keeps: long ones, tiny ones, and those that end with a zero or an exponent.
_WRITTEN_NUMBER = re.compile(rb"\d(?:[\d.]{%d}|\.0000|(?:\.\d*0|[eE][+-]?\d+)\s*[,}\]])" % EXACT_DIGITS)


class JsonRecords:
    """Reads the records of a JSON file. ``notes`` say how it differs from a file with one plain object per line."""

    def __init__(self, file: InputFile, encoding: str | None = None) -> None:
        self._file = file
        self._encoding = encoding
        self.notes: list[str] = []
        beginning = next(iter(TextBlockReader(file, _BEGINNING_BYTES, encoding)), b"")
        self._is_array = _is_array(beginning)
        self._by_line = not (self._is_array or _is_spread(beginning))
        self._typed = TYPED_VALUE.search(beginning) is not None
        if not self._by_line:
            self.notes.append("a JSON array or objects that are not one per line")
        if self._typed:
            self.notes.append('values with a type, such as {"$numberInt": "1"}, are read as plain values')

    def __call__(self, size: int) -> Iterator[RecordBatch]:
        """Yield batches of about ``size`` bytes. A record that is incomplete because the file is damaged is omitted."""
        blocks = TextBlockReader(self._file, size, self._encoding)
        split = _split_lines if self._by_line else _split_values
        ending = b""
        for data, final in blocks.read_unconsumed():
            ending = data.rstrip()[-1:] or ending
            texts, numbers, behind, lines = split(data, final)
            if texts:
                yield self._parse_batch(texts, [blocks.line + n for n in numbers], blocks.position)
            blocks.consume(behind, lines)
        is_cut = self._is_array and ending in (b"[", b"}", b",")
        if damage := blocks.damage or ("the file ends before its array is closed" if is_cut else None):
            yield truncated_batch(blocks.line, damage, blocks.position)

    def _parse_batch(self, texts: list[bytes], lines: Sequence[int], position: int) -> RecordBatch:
        records: list[Record] = []
        origins: list[int] = []
        rejected: list[RejectedLine] = []
        for i, raw in enumerate(texts):
            parsed = self._parse(raw)
            if not isinstance(parsed, InvalidRow):
                records.append(parsed)
                origins.append(i)
            elif raw.strip():
                rejected.append(RejectedLine(lines[i], parsed.reason, _text(raw), fault=parsed))
        return RecordBatch(
            records,
            [lines[i] for i in origins],
            lambda i: _text(texts[origins[i]]),
            rejected,
            position,
            lambda exactness: [
                self._restore_digits(record, texts[i], exactness) for record, i in zip(records, origins, strict=True)
            ],
        )

    def _restore_digits(self, record: Record, raw: bytes, exactness: Exactness) -> Any:
        """Return a record, parsed again from its text if a double may have changed the digits or spelling of a number."""
        changed_number = _LONG_NUMBER if exactness == "digits" else _WRITTEN_NUMBER
        if not changed_number.search(raw):
            return record
        return load_json(raw, _EXACT_TYPED_DECODER) if self._typed else load_json(raw)

    def _parse(self, raw: bytes) -> Record | InvalidRow:
        """Return a record, or why the text is none."""
        try:
            record = load_json(raw, _TYPED_DECODER) if self._typed else _load_json(raw)
        except UnicodeDecodeError:
            return InvalidRow(NOT_UTF8, cause=Cause.NOT_UTF8)
        except ValueError as e:
            return InvalidRow(f"not JSON: {getattr(e, 'msg', e)}")
        except RecursionError:
            return InvalidRow("not JSON: nested too deeply")
        return record if isinstance(record, dict) else InvalidRow("not a JSON object")


_PLAIN_DECODER = json.JSONDecoder()
_TYPED_DECODER = json.JSONDecoder(object_hook=plain_value)
_EXACT_TYPED_DECODER = json.JSONDecoder(object_hook=plain_value, parse_float=parse_float)


def _load_json(raw: bytes) -> Any:
    try:
        return from_json(raw, cache_strings="keys")
    except ValueError:  # the standard library is slower, but accepts more and says what is wrong
        return load_json(raw, _PLAIN_DECODER)


def _split_lines(data: bytes, final: bool) -> tuple[list[bytes], Sequence[int], int, int]:
    """Return complete lines with their numbers from 0, and the numbers of bytes and lines that they take."""
    whole, line_end, rest = (data.removesuffix(b"\n"), b"", b"") if final else data.rpartition(b"\n")
    lines = whole.split(b"\n") if line_end or final else []
    return lines, range(len(lines)), len(data) - len(rest), len(lines)


def _split_values(data: bytes, final: bool) -> tuple[list[bytes], Sequence[int], int, int]:
    """Return complete objects with their first lines from 0, and the numbers of bytes and lines that they take."""
    start, end, line, behind, lines = split_objects(np.frombuffer(data, np.uint8), final)
    return [data[a:b] for a, b in zip(start.tolist(), end.tolist(), strict=True)], line.tolist(), behind, lines


def _is_spread(beginning: bytes) -> bool:
    """Whether a file begins with an object that spans several lines, or is followed by another one in its line."""
    text = beginning.decode(errors="replace").lstrip()
    if not text.startswith("{"):
        return False
    try:
        _, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError) as error:  # longer than the beginning, or a broken line
        failed_line = getattr(error, "lineno", 0)
        is_cut_off = 2 * len(beginning) >= _BEGINNING_BYTES and failed_line > text.count("\n")
        # A broken line can take in the next one, but no more.
        if is_cut_off or failed_line > 3:
            return True
        return re.match(r"[^\n]*[{\[,]\s*\n\s*[\"}]", text) is not None
    return "\n" in text[:end].strip() or bool(text[end:].partition("\n")[0].strip())


def _is_array(beginning: bytes) -> bool:
    """Whether a file is one JSON array, and not lines of which the first is an array."""
    first, _, others = beginning.strip().partition(b"\n")
    if not first.startswith(b"["):
        return False
    try:
        json.loads(first)
    except ValueError, RecursionError:
        return True
    return not others


def _text(raw: bytes) -> str:
    return raw.decode(errors="backslashreplace")
