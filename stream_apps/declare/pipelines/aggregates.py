"""The built-in aggregates, which declare the columns of a pipeline.

The classes only hold and check arguments; `translation.formulas` and `translation.joined_parts` write their SQL. A "rollup" is a
pipeline that reads the rows of another. In the "short form", a pipeline names its aggregates by words such as "top".
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar

from fluvial.base.formats.durations import Duration, convert_durations
from fluvial.base.formats.parsing.arguments import require_type
from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate, FieldValue

MAX_TOP_ITEMS = 1_000


@dataclass(frozen=True)
class Count(Aggregate):
    """The number of events. With a ``field``, only events count in which it is not null."""

    field: str | None = None  # type: ignore[assignment]

    inputs: ClassVar[Mapping[str, type]] = {}
    result_type = int

    def __post_init__(self) -> None:
        super().__post_init__()
        require_type(self, ("field",), str | None, "give the name of a field, or nothing")

    def list_input_fields(self) -> list[tuple[str, type]]:
        return [] if self.field is None else [(self.field, FieldValue)]


class Sum(Aggregate):
    """The sum of a field."""


class Min(Aggregate):
    """The least value of a field."""


class Max(Aggregate):
    """The greatest value of a field."""


class Mean(Aggregate):
    """The arithmetic mean of a field."""


class StdDev(Aggregate):
    """The standard deviation of a field, of the population."""


@dataclass(frozen=True)
class Quantile(Aggregate):
    """The ``q``-quantile of a field, within 1 % of the value at the rank q · (n − 1)."""

    q: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.q, int | float) or not 0 <= self.q <= 1:
            self.refuse(f"q is {self.q!r}, but must be from 0 to 1", hint="the 95th percentile is 0.95")


class Distinct(Aggregate):
    """The number of different values of a field. It is exact, and within 2 % in a rollup that merges such a column."""

    inputs: ClassVar[Mapping[str, type]] = {"field": FieldValue}
    result_type = int


class _Selection(Aggregate):
    inputs: ClassVar[Mapping[str, type]] = {"field": FieldValue}
    result_type: ClassVar[type] = FieldValue


class First(_Selection):
    """The field of the event with the least event time."""


class Last(_Selection):
    """The field of the event with the greatest event time."""


@dataclass(frozen=True)
class _Extreme(_Selection):
    by: str

    inputs: ClassVar[Mapping[str, type]] = {"field": FieldValue, "by": float}


class MaxBy(_Extreme):
    """The field of the event with the greatest ``by``; of equal ones the first by event time."""


class MinBy(_Extreme):
    """The field of the event with the least ``by``; of equal ones the first by event time."""


@dataclass(frozen=True)
class SeriesAggregate(Aggregate):
    """An aggregate of a key's readings in the order of their times, which continues from the readings before the window.

    Attributes:
        series_fields: the fields in the pipeline's key or in filters that never interrupt a series of readings. The planner
            warns about others, such as a tariff. It changes no result.
    """

    series_fields: str | tuple[str, ...] = dataclasses.field(default=(), kw_only=True, repr=False)


@dataclass(frozen=True)
class Increase(SeriesAggregate):
    """The consumption of a cumulative meter. Each step belongs to the window of its later reading.

    Attributes:
        reset_below: a reading below this fraction of the previous one is a reset, and its step is the reading itself.
            A smaller fall is a negative step. 0: the meter is never reset.
        wraps_at: the meter continues at 0 when it reaches this value, so what looks like a reset is a wrap.
    """

    reset_below: float = 0.9
    wraps_at: float | None = None

    _argument_hints: ClassVar[Mapping[str, str]] = {
        "max_rate": "write the pipeline as a view of the same name, whose function also skips false readings: SELECT meter, "
        "window_start, window_end, sum(increase) AS used FROM increase(readings, meter, event_time, value, INTERVAL 1 HOUR, "
        "max_rate := 50) GROUP BY ALL"
    }

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.reset_below, int | float) or not 0 <= self.reset_below <= 1:
            self.refuse(f"reset_below is {self.reset_below!r}, but must be a fraction from 0 to 1")
        if self.wraps_at is not None and not (isinstance(self.wraps_at, int | float) and self.wraps_at > 0):
            self.refuse(f"wraps_at is {self.wraps_at!r}, but must be a positive number or None")
        if self.wraps_at is not None and self.reset_below == 0:
            self.refuse("with reset_below=0, no fall is a wrap", hint="remove reset_below or wraps_at")


@dataclass(frozen=True)
class TimeWeightedMean(SeriesAggregate):
    """The mean of a value that holds until the next reading, over the time of the window that readings cover.

    Attributes:
        hold: how long a reading holds at most, a ``timedelta`` or milliseconds; None: without limit.
    """

    hold: Duration | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.hold is not None:
            convert_durations(self, "hold")
            if not isinstance(self.hold, int) or self.hold < 1:
                self.refuse(f"hold is {self.hold!r}, but must be a duration of at least 1 ms, or None")


@dataclass(frozen=True)
class Surprise(SeriesAggregate):
    """By how many standard deviations a count exceeds the key's own baseline b: (count − b) / √(1 + b + (b / 4)²).

    It reads one count per ``period``, such as a column of hourly rows. The baseline is the exponentially weighted mean of all
    periods since the key's first count, in which those without a row are 0. A window with several counts has the greatest
    surprise.

    Attributes:
        period: the time between two counts.
        half_life: the age at which a period has half its weight in the baseline.
    """

    period: timedelta = timedelta(hours=1)
    half_life: timedelta = timedelta(hours=12)

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("period", "half_life"):
            duration = getattr(self, name)
            if not isinstance(duration, timedelta) or duration <= timedelta(0):
                self.refuse(f"{name} is {duration!r}, but must be a positive timedelta")


_COUNT = Count()


@dataclass(frozen=True)
class Top(Aggregate):
    """The ``k`` items of a string field with the greatest results of ``by``; equal ones in the order of their bytes.

    It has two columns: the items, and ``<name>_values`` with their results.
    """

    k: int
    by: Aggregate = _COUNT

    inputs: ClassVar[Mapping[str, type]] = {"field": str}
    values_suffix: ClassVar[str] = "_values"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.k, int) or not 1 <= self.k <= MAX_TOP_ITEMS:
            self.refuse(f"k is {self.k!r}, but must be from 1 to {MAX_TOP_ITEMS:,}")
        require_type(self, ("by",), Aggregate, 'give an aggregate, such as Sum("amount")')
        if isinstance(self.by, Top | SeriesAggregate):
            self.refuse(
                f"items cannot be ranked by {type(self.by).__name__}",
                hint=f"compute it in a pipeline with {self.field} in its key, and rank the rows of that pipeline",
            )

    def list_parts(self) -> tuple[Aggregate, ...]:
        return self, self.by


class TopCounts(Top):
    """The ``top`` of the short form of aggregates."""

    values_suffix = "_counts"


class FirstNumber(First):
    """The ``first`` of the short form, which is a double for all numeric fields."""

    inputs: ClassVar[Mapping[str, type]] = {"field": float}
    result_type = float


class LastNumber(Last):
    """The ``last`` of the short form."""

    inputs: ClassVar[Mapping[str, type]] = {"field": float}
    result_type = float
