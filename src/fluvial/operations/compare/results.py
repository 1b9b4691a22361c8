"""The result of `fluvial compare VIEW`. Its attributes are the members of the JSON form. Importing this loads no DuckDB."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

# Values as DuckDB prints them, by column.
PrintedRow = Mapping[str, str | None]


@dataclass(frozen=True, slots=True)
class ColumnDifference:
    """In how many of the rows that both versions have a column gets another value. A missing column counts as null.

    ``former_name`` and ``former_type`` describe the deployed column, and are None for a new one. A dropped one has no ``type``.
    These two names are documented fields of the JSON output, so they stay.
    """

    name: str
    type: str | None
    former_name: str | None
    former_type: str | None
    changed: int = 0


@dataclass(frozen=True, slots=True)
class RowExample:
    """A row before and after the edit. Both use the new names, and ``columns`` names the changed values."""

    kind: Literal["added", "removed", "changed"]
    before: PrintedRow | None
    after: PrintedRow | None
    columns: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RowDifferences:
    """How the rows of a view would change.

    Attributes:
        rounded: the unchanged rows in which a sum of doubles differs by so little that the order of its terms can explain it.
        not_compared: the rows that workers have changed at the moment of the comparison.
        matched_by: the columns that tell which deployed row a new one replaces.
    """

    added: int = 0
    removed: int = 0
    changed: int = 0
    unchanged: int = 0
    rounded: int = 0
    not_compared: int = 0
    matched_by: tuple[str, ...] = ()
    columns: tuple[ColumnDifference, ...] = ()
    examples: tuple[RowExample, ...] = ()


@dataclass(frozen=True, slots=True)
class FrozenRowCounts:
    """The rows whose ``column`` is ``before`` a time (RFC 3339), which are not computed again."""

    column: str
    before: str
    kept: int
    removed: int


@dataclass(frozen=True, slots=True)
class AlertExample:
    """An alert that would begin or end. Without a time column, a new one has no ``time`` (RFC 3339)."""

    kind: Literal["fire", "suppress", "resolve"]
    key: str
    time: str | None


@dataclass(frozen=True, slots=True)
class AlertDifferences:
    """How many alerts would fire, be stored as suppressed because they are old, or resolve."""

    fire: int
    suppress: int
    resolve: int
    examples: tuple[AlertExample, ...]


@dataclass(frozen=True, slots=True)
class ViewPreview:
    """What `fluvial apply` would do to one view.

    Attributes:
        alerts: None unless it is or was an alert.
        losses, needs: what the edit loses, and what it needs before it can be applied, in the words of `fluvial plan`.
    """

    view: str
    is_new: bool
    rows: RowDifferences
    frozen_rows: FrozenRowCounts | None
    alerts: AlertDifferences | None
    losses: tuple[str, ...]
    needs: tuple[str, ...]

    @property
    def is_equal(self) -> bool:
        """Whether no row and no alert would change."""
        has_alerts = self.alerts is not None and any((self.alerts.fire, self.alerts.suppress, self.alerts.resolve))
        return not (self.rows.added or self.rows.removed or self.rows.changed or has_alerts)


@dataclass(frozen=True, slots=True)
class EditPreview:
    """What `fluvial apply` would do to a view and its readers.

    Attributes:
        views: the changed views, each after its sources.
        unchanged: the names of the views that stay as they are.
        notes: why the counts may be too high.
    """

    views: tuple[ViewPreview, ...]
    unchanged: tuple[str, ...]
    notes: tuple[str, ...] = ()

    @property
    def is_equal(self) -> bool:
        """Whether no row and no alert would change."""
        return all(view.is_equal for view in self.views)
