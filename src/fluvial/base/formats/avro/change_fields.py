"""The extra fields in which the copier tells the workers about each change of a database's table, besides its values.

Workers need these fields to apply the changes in order, and to count doubts.
"""

from enum import StrEnum

# The names of the columns that keep their stored value, separated by commas. They are null in the record.
UNCHANGED = "__change_unchanged"
# The database's table from which the change comes. It is empty if a flattened record does not name it.
CHANGE_TABLE = "__change_table"
# A checksum of those parts of the source's record key that are not in the primary key.
CHANGE_KEY = "__change_key"
# A position in the database's log, as "log/ordinal". Within one log, the ordinals sort like the commits. It orders changes that
# have the same time.
CHANGE_SEQUENCE = "__change_sequence"
# The value of a `Doubt`, if the copier has one about this change.
DOUBT = "__change_doubt"
CHANGE_TYPES = {
    UNCHANGED: "VARCHAR",
    CHANGE_TABLE: "VARCHAR",
    CHANGE_KEY: "BIGINT",
    CHANGE_SEQUENCE: "VARCHAR",
    DOUBT: "VARCHAR",
}


class Doubt(StrEnum):
    """A reason why a copied row may differ from the row in the source. Checkpoints store these values."""

    UNKNOWN_VALUE = "unknown value"
    ABSENT_COLUMN = "absent column"
    SHARED_KEY = "shared key"
    NOT_IN_SNAPSHOT = "not in snapshot"
    UNCLEAR_ORDER = "unclear order"
    LOWER_VERSION = "lower version"
    LIST_ITEM = "list item"
    OTHER_UNIT = "other unit"
    INFINITE_TIME = "infinite time"


_EXPLANATIONS: dict[str, str] = {
    Doubt.UNKNOWN_VALUE: "an update has left out a large value that the table never had. Take a snapshot",
    Doubt.ABSENT_COLUMN: "a declared column is not in the record, and reads as null. Declare aliases or defaults",
    Doubt.SHARED_KEY: "different rows of the source have the same primary key. Extend it, or select one table with where",
    Doubt.NOT_IN_SNAPSHOT: "the last snapshot lacks the key. Unless it was partial, take a snapshot into a new topic",
    Doubt.UNCLEAR_ORDER: "a record seems older than the one before it, but may be no repetition. Take a snapshot",
    Doubt.LOWER_VERSION: "the last insert or delete was ignored for its lower version. Remove the option version",
    Doubt.LIST_ITEM: "with explode, an item that leaves its list keeps its row. Store the list, and unnest it in a view",
    Doubt.OTHER_UNIT: "an epoch number was read in another unit than the rest of its column. Declare logical_types",
    Doubt.INFINITE_TIME: "an infinite time is stored in the year 9999 or 1. For null, declare nulls = ['infinity', '-infinity']",
}


def describe_doubt(table: str, doubt: str, count: int) -> str:
    """Return the warning for users that ``count`` rows of a table have a doubt."""
    rows = "1 row" if count == 1 else f"{count:,} rows"
    return f"{rows} of table {table} may differ from the source: {_EXPLANATIONS.get(doubt, doubt)}"
