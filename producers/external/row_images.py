"""Reads the row in a change record of an external topic as a document of a changing table. Pure.

An "image" is the row as the record has it, possibly inside an envelope that describes the change. A document has the row's values
by their declared paths, and hidden fields. One lists the columns for which Debezium has sent only a placeholder, so that they
keep their stored values. Another has a doubt, such as an absent column.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from fluvial.base.formats.avro.change_fields import CHANGE_TYPES, DOUBT, UNCHANGED, Doubt
from fluvial.producers.convert.mapping import PayloadError
from fluvial.producers.external.absent_values import has_path, list_aliases
from fluvial.producers.external.cells import find_value
from fluvial.producers.external.fields import FieldMapping
from fluvial.producers.external.placeholders import is_unavailable
from fluvial.stream_apps.declare.external import External

Document = dict[str, Any]
# The key under which a document has its `RowLayout`.
LAYOUT = "$layout"
# The key under which it has the object that it was made of, if that is not in the envelope of a database.
PLAIN_RECORD = "$record"


@dataclass(frozen=True, slots=True)
class RowChange:
    """A document, and the index of its record in the batch. If that record ``has_schema``, its logical types are decoded."""

    row: int
    document: Document
    has_schema: bool = False


@dataclass(frozen=True, slots=True)
class RowLayout:
    """The columns of a database's ``row``, whose paths begin with ``prefix``.

    ``absent`` are the declared columns that the row lacks. Its ``undeclared`` columns are only listed if some are absent.
    """

    row: Document
    prefix: str
    absent: Collection[str] = ()
    undeclared: Collection[str] = ()

    def list_names(self) -> list[str]:
        """Return the names of the columns, in their order."""
        return [name for name in self.row if not is_envelope_name(name)]


class RowImages:
    """Reads rows for one table.

    Attributes:
        key_paths: the paths of its primary key, each with its column.
        column_paths: the paths in values from which it has its columns.
    """

    def __init__(self, source: External, mapping: FieldMapping) -> None:
        self._mapping = mapping
        self._paths = [path for path in mapping.paths if path not in CHANGE_TYPES]
        self.key_paths = mapping.find_key_paths()
        self._columns = mapping.find_columns_by_path()
        self.column_paths = [path for path in self._columns if not path.startswith("$")]
        aliases = (alias for path in source.aliases for alias in list_aliases(source, path))
        self._known_paths = {*mapping.paths, *aliases}

    def find_key(self, image: Document) -> Document | None:
        """Return the primary key by path; None unless it is complete."""
        key = {path: find_value(image, path) for path in self.key_paths}
        return None if None in key.values() else key

    def read(self, image: Document) -> Document:
        """Return the values of a row. Placeholders are null, and their columns are listed as `UNCHANGED`.

        Raises:
            PayloadError: a placeholder is in the primary key, or in a column that cannot keep its stored value.
        """
        document = {path: find_value(image, path) for path in self._paths}
        unchanged = []
        for path, columns in self._columns.items():
            value = document[path]
            if not is_unavailable(find_value(image, path.rpartition(".")[0]) if value is None else value):
                continue
            if path in self.key_paths or not self._mapping.can_inherit(columns):
                raise describe_left_out(path)
            document[path] = None
            unchanged += columns
        return document | {UNCHANGED: ",".join(unchanged) or None}

    def check_columns(self, image: Document, prefix: str) -> Document:
        """Return the `LAYOUT` and `DOUBT` of a database's row, whose columns are the paths that follow ``prefix``."""
        row = find_value(image, prefix.removesuffix(".")) if prefix else image
        if not isinstance(row, dict):
            return {}
        lacking = [path for path in self.column_paths if path.startswith(prefix) and not has_path(image, path)]
        names = [path.removeprefix(prefix).partition(".")[0] for path in lacking]
        absent = [name for name in names if name not in row and not is_envelope_name(name)]
        if not absent:
            return {LAYOUT: RowLayout(row, prefix)}
        known = {path.removeprefix(prefix).partition(".")[0] for path in self._known_paths}
        undeclared = [name for name in row if name.partition(".")[0] not in known]
        return {LAYOUT: RowLayout(row, prefix, absent, undeclared), DOUBT: Doubt.ABSENT_COLUMN}


def is_envelope_name(name: str) -> bool:
    """Return whether Debezium or fluvial has added a field to a row."""
    return name.startswith(("__", "$"))


def describe_left_out(path: str) -> PayloadError:
    """Return the error for a placeholder that no stored value can replace."""
    return PayloadError(
        f"field {path}: the database has left out this large value; set REPLICA IDENTITY FULL, and take a snapshot"
    )
