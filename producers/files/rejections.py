"""Records why rows are invalid, and writes and counts the rejected lines of an import.

All conversions of values, also those of the gateway and the copier, mark invalid rows in an `InvalidRows` instead of raising an
error, so that the other rows of a batch go on.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import Enum, auto
from io import TextIOWrapper
from pathlib import Path

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask

MAX_QUOTED = 60


class Cause(Enum):
    """The reasons for an invalid row that programs react to."""

    OTHER = auto()
    MISSING = auto()
    NO_ZONE = auto()
    UNCLEAR_DATE = auto()
    NOT_UTF8 = auto()


@dataclass(frozen=True, slots=True)
class InvalidRow:
    """Why a row is invalid.

    Attributes:
        reason: the explanation for people.
        hint: an import option that helps.
        kind: the name under which the row is counted, if its reason quotes a value.
        cause: the explanation for programs.
        field: the name of the invalid field, if it is known.
    """

    reason: str
    hint: str = ""
    kind: str = ""
    cause: Cause = Cause.OTHER
    field: str = ""


@dataclass(frozen=True, slots=True)
class RejectedLine:
    """A rejected line: its number (from 1; the row number in Parquet), the reason, and the original text.

    Lines with the same ``kind`` are counted together, even if their reasons quote different values.
    ``fault`` has the parts of the reason, as far as they are known.
    """

    line: int
    reason: str
    raw: str
    kind: str = ""
    fault: InvalidRow = InvalidRow("")


def quoted(text: str) -> str:
    """Return a text of a file for a message: short, in quotes, and with escaped control characters."""
    return json.dumps(text if len(text) <= MAX_QUOTED else text[:MAX_QUOTED] + "…", ensure_ascii=False)


class InvalidRows:
    """The invalid ones of n rows, each with its first reason."""

    def __init__(self, rows: int) -> None:
        self._code = np.full(rows, -1, np.int32)
        self._rows: list[InvalidRow] = []

    def mark(self, bad: Mask, reason: str, hint: str = "", kind: str = "", cause: Cause = Cause.OTHER) -> None:
        """Mark rows as invalid. Rows that are already marked keep their reason. The arguments form an `InvalidRow`."""
        if np.count_nonzero(bad) and (fresh := bad & (self._code < 0)).any():
            self._code[fresh] = len(self._rows)
            self._rows.append(InvalidRow(reason, hint, kind, cause))

    def mark_row(self, row: int, reason: str, hint: str = "", kind: str = "", cause: Cause = Cause.OTHER) -> None:
        """Mark one row as invalid: like `mark`, but without a mask of all rows."""
        self.mark_as(row, InvalidRow(reason, hint, kind, cause))

    def mark_as(self, row: int, fault: InvalidRow) -> None:
        """Mark one row with the fault of another one."""
        if self._code[row] < 0:
            self._code[row] = len(self._rows)
            self._rows.append(fault)

    def mark_from(self, part: "InvalidRows", rows: I64) -> None:
        """Copy the marks of a subset. ``rows`` has the position here of each row of ``part``."""
        for position in part.bad_rows().tolist():
            self.mark_as(int(rows[position]), part.row(position))

    @contextmanager
    def of_field(self, name: str) -> Iterator[None]:
        """Attribute the rows that are marked inside the ``with`` block to a field."""
        first = len(self._rows)
        yield
        self._rows[first:] = [replace(fault, field=name) for fault in self._rows[first:]]

    def quote(self, row: int, text: str, hint: str) -> None:
        """Add the text of the invalid cell to the reason of a row, and a hint, unless it has these already."""
        fault = self.row(row)
        if text and not fault.kind and not fault.reason.endswith('"'):
            self._code[row] = len(self._rows)
            reason = f"{fault.reason}: {quoted(text)}"
            self._rows.append(replace(fault, reason=reason, hint=fault.hint or hint, kind=fault.reason))

    def has_cause(self, cause: Cause) -> bool:
        """Return whether any row is invalid for a cause."""
        return any(fault.cause is cause for fault in self._rows)

    @property
    def good(self) -> Mask:
        """The mask of the valid rows."""
        return self._code < 0

    def bad_rows(self) -> I64:
        """Return the numbers of the invalid rows, ascending."""
        return (self._code >= 0).nonzero()[0]

    def row(self, row: int) -> InvalidRow:
        """Return why a row is invalid."""
        return self._rows[int(self._code[row])]

    def reason(self, row: int) -> str:
        """Return the reason of an invalid row."""
        return self.row(row).reason

    def rejected(self, row: int, line: int, raw: str) -> RejectedLine:
        """Return an invalid row of an import as a rejected line."""
        fault = self.row(row)
        return RejectedLine(
            line, f"{fault.reason}; {fault.hint}" if fault.hint else fault.reason, raw, fault.kind, fault
        )


class ReasonCounts(Counter[str]):
    """The number of rejected lines by reason. Lines of one kind are counted under the first reason of that kind."""

    def __init__(self) -> None:
        super().__init__()
        self._first: dict[str, str] = {}

    def add(self, rejected: Sequence[RejectedLine]) -> None:
        """Count rejected lines."""
        self.update(self._first.setdefault(r.kind or r.reason, r.reason) for r in rejected)


class RejectedFile:
    """``<file>.rejected.ndjson``, created with the first rejected line. The file of an earlier import is deleted."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file: TextIOWrapper | None = None
        path.unlink(missing_ok=True)

    def write(self, rejected: Sequence[RejectedLine]) -> None:
        """Append lines. The file is complete when `close` has returned."""
        if not rejected:
            return
        if self._file is None:
            self._file = self.path.open("w", encoding="utf-8", errors="backslashreplace")
        for r in rejected:
            self._file.write(json.dumps({"line": r.line, "reason": r.reason, "raw": r.raw}, ensure_ascii=False) + "\n")

    def close(self) -> None:
        """Close the file, if it was created."""
        if self._file is not None:
            self._file.close()
            self._file = None
