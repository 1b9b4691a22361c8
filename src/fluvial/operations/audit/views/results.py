"""The result of comparing a view with its ``SELECT``. Importing this does not load DuckDB."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

KINDS = ("different", "missing", "not expected")


@dataclass(frozen=True, slots=True)
class ViewDifference:
    """A row as the ``SELECT`` has it and as the Cassandra table has it. ``group`` names its key and time."""

    group: str
    expected: Mapping[str, Any] | None
    actual: Mapping[str, Any] | None

    @property
    def kind(self) -> str:
        """The kind of the difference, which is one of `KINDS`."""
        if self.actual is None:
            return "missing"
        return "not expected" if self.expected is None else "different"


@dataclass(frozen=True, slots=True)
class AuditedView:
    """The result of auditing the rows of one view.

    Attributes:
        equal: how many rows are right.
        counts: how many are not as expected, by `KINDS`.
        differences: the first of these.
        not_compared: how many more differ for a reason that is no error, by that reason.
        doubts: why the audit cannot decide. If there are any, the differences need not be errors.
        is_incomplete: a loss of its input or of its rows is known, which the doubts describe. No row is compared.
    """

    view: str
    equal: int = 0
    counts: Mapping[str, int] = field(default_factory=dict)
    differences: tuple[ViewDifference, ...] = ()
    not_compared: Mapping[str, int] = field(default_factory=dict)
    doubts: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    is_incomplete: bool = False

    @property
    def problems(self) -> int:
        """The number of rows that are known to be wrong."""
        return 0 if self.doubts else sum(self.counts.values())
