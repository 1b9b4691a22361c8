"""The queries for which the direct translation into nodes would be wrong, imprecise or slow.

The translation asks `Builder.handles` when it meets one. The outline of a view handles none of them, because it never runs and
must never change. The plan that runs handles all.
"""

from enum import Enum, auto


class SpecialCase(Enum):
    """A part of a query that needs more than its direct translation."""

    #: A mean of decimals must be divided exactly, or it could be rounded to another cent.
    DECIMAL_MEAN = auto()
    #: A mean of very large integers must be divided exactly, or its last digit could be wrong.
    INTEGER_MEAN = auto()
    #: A VARIANT, a UNION, a nested BIT or the state of an aggregate cannot pass from one node to the next.
    LOSSY_TYPE = auto()
    #: A sum of doubles must not keep the rounding errors of the rows that were removed from it.
    REMOVED_DOUBLES = auto()
    #: All calls of ``unnest`` in a ``SELECT`` advance side by side, so one node must run them.
    REPEATED_UNNEST = auto()
    #: In ``a.b``, the name ``a`` could be a table as well as a column with members.
    TABLE_OR_COLUMN = auto()
    #: A join must be able to divide its work even if many rows have the same time.
    TIED_TIMES = auto()
    #: A column that is just ``NULL`` gets its type from the query that reads it.
    UNTYPED_NULL = auto()
    #: DuckDB never computes a column that nothing reads, so an error in such a column must not cost a row.
    UNUSED_COLUMN = auto()
