"""What versions 1 to 3 of the planner get wrong. Their plans are deployed and cannot change, so version 4 corrects it.

Where the versions differ, the planner asks `Builder.corrects`. That also records which faults a view has.
"""

from enum import Enum, unique


@unique
class PlanFault(Enum):
    """Its value follows "its plan" in messages, and is not stored."""

    DECIMAL_MEAN = "can round a mean of decimals to another cent"
    INTEGER_MEAN = "can get the last digit of a mean of very large integers wrong"
    LOSSY_TYPE = "passes a VARIANT, a UNION, a nested BIT or an aggregate's state on in a form that loses it"
    REMOVED_DOUBLES = "keeps the rounding errors of removed rows in a sum of doubles"
    REPEATED_UNNEST = "does not run all unnest calls of a SELECT together"
    TABLE_OR_COLUMN = "confuses a table with a column of the same name"
    TIED_TIMES = "must join all rows with the same time at once"
    UNTYPED_NULL = "takes a column that is just NULL for an integer"
    UNUSED_COLUMN = "leaves out the rows for which an unused column fails"


# These are within the documented tolerance and limits, so they are not worth a warning.
MINOR_FAULTS = frozenset((PlanFault.INTEGER_MEAN, PlanFault.REMOVED_DOUBLES, PlanFault.TIED_TIMES))
