"""Declarations of alert rules: a condition on a column of a pipeline's final rows, or on the silence of a key.

A row is "final" shortly after its window has ended. The classes here only hold and check arguments; `translation.rules` turns a
rule into an alert view.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from numbers import Real
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NoReturn

from fluvial.base.formats.durations import HOUR_MS, Duration, convert_durations
from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument, require_type
from fluvial.errors import PipelineError

_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")
MAX_DAYS = 366
_COUNTS_ROWS = (
    "raise_after and clear_after are numbers of rows, however far apart these are. For a condition that lasts some time, "
    "write a view: docs/results.md#raise-alerts"
)


@dataclass(frozen=True, slots=True)
class Threshold(metaclass=CheckedArguments):
    """The value is above or below a bound. It is clear again when it is inside both bounds by ``margin``."""

    above: float | None = None
    below: float | None = None
    margin: float = 0.0

    def __post_init__(self) -> None:
        _check_bounds(self)


@dataclass(frozen=True, slots=True)
class RateOfChange(metaclass=CheckedArguments):
    """The value has changed since the previous row of its key by more than a bound per ``per_ms`` (see `Threshold`).

    Rows whose starts are more than ``within_ms`` apart are not compared; 0 means no limit. Both durations are a
    ``timedelta`` or milliseconds.
    """

    above: float | None = None
    below: float | None = None
    per_ms: int = HOUR_MS
    within_ms: int = 0
    margin: float = 0.0

    if TYPE_CHECKING:

        def __init__(
            self,
            above: float | None = None,
            below: float | None = None,
            per_ms: Duration = ...,
            within_ms: Duration = 0,
            margin: float = 0.0,
        ) -> None: ...

    def __post_init__(self) -> None:
        _check_bounds(self)
        convert_durations(self, "per_ms", "within_ms")


@dataclass(frozen=True, slots=True)
class ZScore(metaclass=CheckedArguments):
    """The value is more than ``beyond`` standard deviations from the mean of its key's rows in the same hour of earlier days.

    Hours and days are in UTC; the ``days`` days before the row's own day are used. With fewer than ``at_least`` rows there, the
    row is ignored. Standard deviations below ``min_stddev`` are replaced by it, so that noise in a nearly constant series
    raises no alerts.
    """

    beyond: float = 4.0
    days: int = 7
    at_least: int = 5
    min_stddev: float = 1e-9
    margin: float = 0.0

    _argument_hints: ClassVar[Mapping[str, str]] = {
        "learns": "remove it to compare with all rows. So that a fault does not become normal, write an alert view that compares "
        "with median(x) and mad(x) OVER (PARTITION BY key, hour(window_start) ORDER BY window_start ROWS 7 PRECEDING)"
    }

    def __post_init__(self) -> None:
        require_type(self, ("beyond", "min_stddev", "margin"), Real | Decimal, "give a number")
        _require_whole(self, ("days", "at_least"), "give a whole number")


@dataclass(frozen=True, slots=True)
class Silence(metaclass=CheckedArguments):
    """The newest event of the key is at least ``after_ms`` old."""

    after_ms: int

    if TYPE_CHECKING:

        def __init__(self, after_ms: Duration) -> None: ...

    def __post_init__(self) -> None:
        convert_durations(self, "after_ms")


def _check_bounds(condition: Threshold | RateOfChange) -> None:
    hint = "give a number; to compare two fields, aggregate their difference, a Computed field, and compare that with 0"
    require_type(condition, ("above", "below"), Real | Decimal | None, hint)
    require_type(condition, ("margin",), Real | Decimal, "give a number")


def _require_whole(declared: Any, names: tuple[str, ...], hint: str) -> None:
    require_type(declared, names, Real, hint)
    for name in names:
        if getattr(declared, name) % 1:
            raise invalid_argument(declared, name, hint)


def _is_pair_of_texts(pair: object) -> bool:
    return isinstance(pair, list | tuple) and len(pair) == 2 and all(isinstance(text, str) for text in pair)


Condition = Threshold | RateOfChange | ZScore | Silence


@dataclass(frozen=True, slots=True)
class AlertRule(metaclass=CheckedArguments):
    """An alert view: ``condition`` on ``column`` in the final rows of the pipeline named ``pipeline``.

    ``where`` selects keys by pairs of a key field and a pattern (``*``, ``?`` and ``[…]`` as in a shell). The ``raise_after``-th
    consecutive row that meets the condition raises an alert, and the ``clear_after``-th consecutive clear row resolves it. Rows
    of windows before ``since`` are ignored.
    """

    name: str
    pipeline: str
    condition: Condition
    column: str = ""
    where: tuple[tuple[str, str], ...] = ()
    severity: Literal["info", "warning", "critical"] = "warning"
    raise_after: int = 1
    clear_after: int = 1
    since: datetime | None = None

    _argument_hints: ClassVar[Mapping[str, str]] = dict.fromkeys(("duration", "for_", "for_ms"), _COUNTS_ROWS)

    def __post_init__(self) -> None:
        """Check that the rule is consistent.

        Raises:
            PipelineError: it is not.
        """
        self._check_types()
        condition = self.condition
        if not _NAME.fullmatch(self.name):
            self.refuse("a name has up to 64 lower-case letters, digits, dots, hyphens and underscores")
        if self.raise_after < 1 or self.clear_after < 1:
            self.refuse("raise_after and clear_after must be at least 1")
        if self.since is not None and self.since.tzinfo is None:
            self.refuse("since needs a time zone")
        if isinstance(condition, Silence):
            if self.column or (self.raise_after, self.clear_after) != (1, 1):
                self.refuse("a silence rule has no column, raise_after or clear_after")
            if condition.after_ms <= 0:
                self.refuse("after_ms must be positive")
            return
        if not self.column:
            self.refuse("no column")
        if isinstance(condition, ZScore):
            if not 1 <= condition.days <= MAX_DAYS or condition.at_least < 2:
                self.refuse(f"days must be 1 to {MAX_DAYS}, and at_least 2 or more")
            if not (
                condition.beyond > 0
                and condition.min_stddev > 0
                and math.isfinite(condition.beyond)
                and math.isfinite(condition.min_stddev)
            ):
                self.refuse("beyond and min_stddev must be positive")
            if not 0 <= condition.margin <= condition.beyond:
                self.refuse("the margin must lie between 0 and beyond")
            return
        bounds = [bound for bound in (condition.above, condition.below) if bound is not None]
        if not bounds or not all(math.isfinite(bound) for bound in bounds):
            self.refuse("give a finite bound: above, below or both")
        if not (condition.margin >= 0 and math.isfinite(condition.margin)):
            self.refuse("the margin must not be negative")
        if (
            condition.above is not None
            and condition.below is not None
            and condition.below + condition.margin > condition.above - condition.margin
        ):
            self.refuse(f"no value is clear of both above {condition.above} and below {condition.below}")
        if isinstance(condition, RateOfChange) and (condition.per_ms <= 0 or condition.within_ms < 0):
            self.refuse("per_ms must be positive and within_ms not negative")

    def _check_types(self) -> None:
        require_type(self, ("name", "pipeline"), str, "give its name as a text")
        require_type(self, ("column",), str | None, "give the name of one column")
        require_type(self, ("condition",), Condition, "use Threshold(…), RateOfChange(…), ZScore(…) or Silence(…)")
        require_type(self, ("severity",), str, 'use "info", "warning" or "critical"')
        require_type(self, ("since",), datetime | None, "give a datetime with a time zone")
        _require_whole(self, ("raise_after", "clear_after"), _COUNTS_ROWS)
        if not isinstance(self.where, Collection) or not all(map(_is_pair_of_texts, self.where)):
            raise invalid_argument(self, "where", 'give pairs of a key field and a pattern: (("site", "north-*"),)')

    def refuse(self, problem: str, hint: str = "correct its declaration") -> NoReturn:
        """Raise a `PipelineError` about this rule."""
        raise PipelineError(f"alert rule {self.name!r}: {problem}", hint=hint)
