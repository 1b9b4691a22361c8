"""What readers must know about a view besides its layout: its time, its order, the step of its time buckets and its zone.

Readers may have no declarations, so the comment of the table has these hints. They do not influence how rows are stored, and
`fluvial init` updates them without a rebuild. Importing this loads neither DuckDB nor Arrow.
"""

import json
from dataclasses import asdict, dataclass
from typing import Self

from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.layout import Order, ViewLayout

TIME_TYPES = ("DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE")
_COMMENT_PREFIX = "For its readers: "


@dataclass(frozen=True, slots=True)
class SortKey:
    """One item of an ``ORDER BY``."""

    column: str
    is_descending: bool = False
    has_nulls_first: bool = False

    @property
    def modifiers(self) -> str:
        """The direction in SQL, such as ``DESC NULLS LAST``."""
        return f"{'DESC' if self.is_descending else 'ASC'} NULLS {'FIRST' if self.has_nulls_first else 'LAST'}"

    @property
    def sql(self) -> str:
        """The whole item in SQL."""
        return f"{quote_name(self.column)} {self.modifiers}"


@dataclass(frozen=True, slots=True)
class TimeGrid:
    """The regular times that a column can have. Dates and times without a zone count as UTC.

    Attributes:
        length_ms: the distance between two of them, unless it is a number of ``months``.
        origin_ms: one of them, on the clock of ``zone``.
        zone: the time zone whose clock changes they follow, if any.
        window_ms: how long after its ``window_start`` a row's ``window_end`` is, if the view has both; otherwise 0.
    """

    length_ms: int = 0
    months: int = 0
    origin_ms: int = 0
    zone: str | None = None
    window_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReadingHints:
    """The hints of one view.

    Attributes:
        time: the column by which rows are selected in time. The layout need not have it in its primary key.
        order: the order of the view's rows, as far as it consists of its columns.
        is_ranking: whether the order comes from a window function such as ``rank()``, instead of an ``ORDER BY``.
        step: the grid on which the values of ``time`` lie, if it is known.
        zone: the view's option ``zone``, which is the default time zone of its readers.
    """

    time: str | None = None
    order: tuple[SortKey, ...] = ()
    is_ranking: bool = False
    step: TimeGrid | None = None
    zone: str | None = None

    @classmethod
    def from_layout(cls, layout: ViewLayout) -> Self:
        """Return what follows from the layout alone."""
        times = list_times(layout)
        order = () if layout.order == ((layout.time, "desc"),) else layout.order
        return cls(layout.time or (times[0] if len(times) == 1 else None), to_sort_keys(order))

    @classmethod
    def from_comment(cls, comment: str, layout: ViewLayout) -> Self:
        """Return the hints in the comment of a table. Without any, they follow from its layout."""
        _, prefix, text = comment.rpartition(_COMMENT_PREFIX + '{"')
        if not prefix:
            return cls.from_layout(layout)
        fields, _ = json.JSONDecoder().raw_decode('{"' + text)
        order = tuple(SortKey(**key) for key in fields["order"])
        step = TimeGrid(**fields["step"]) if fields["step"] else None
        return cls(fields["time"], order, fields["is_ranking"], step, fields.get("zone"))

    @property
    def comment(self) -> str:
        """The hints as a part of a table's comment, which `from_comment` reads."""
        fields = asdict(self)
        if self.zone is None:  # so the tables of earlier releases need no new comment
            del fields["zone"]
        return _COMMENT_PREFIX + json.dumps(fields)


def to_sort_keys(order: Order) -> tuple[SortKey, ...]:
    """Return the order of a table, which has its nulls last."""
    return tuple(SortKey(name, direction == "desc") for name, direction in order)


def list_times(layout: ViewLayout) -> list[str]:
    """Return the columns of a view that have dates or timestamps, and are not in its key."""
    return [name for name, sql_type in layout.columns if sql_type in TIME_TYPES and name not in layout.key]
