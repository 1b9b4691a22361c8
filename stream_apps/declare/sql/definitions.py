"""The data classes for what SQL files declare: tables that producers write, views over them, and macros.

The parser in this package creates them, and the planner reads them. `Location` is a place in a file, for error messages. The
table of a view is its Cassandra table.
"""

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from fluvial.base.formats.avro.sql_types import TableCheck
from fluvial.base.formats.division import Division
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.external import External

if TYPE_CHECKING:
    from fluvial.stream_apps.declare.sql.functions import Function

# What a view does about the expired events that its query needs.
OnExpiry = Literal["freeze", "keep"]


@dataclass(frozen=True, slots=True)
class Location:
    """Where a text begins in a file. Lines and columns count from 1."""

    file: str = "<sql>"
    line: int = 1
    column: int = 1

    def __str__(self) -> str:
        return f"{self.file}:{self.line}:{self.column}"

    def after(self, text: str) -> "Location":
        """Return where a text ends that begins here."""
        if "\n" not in text:
            return Location(self.file, self.line, self.column + len(text))
        return Location(self.file, self.line + text.count("\n"), len(text) - text.rindex("\n"))

    def before(self, text: str) -> "Location":
        """Return where a text of one line would begin that ends here."""
        return Location(self.file, self.line, self.column - len(text))

    def at_byte(self, text: str, offset: int) -> "Location":
        """Return the location of a byte of a text that begins here. DuckDB's positions count bytes of UTF-8."""
        return self.after(text.encode()[:offset].decode(errors="ignore"))

    def refuse(self, problem: str, hint: str) -> NoReturn:
        """Raise a `PipelineError` for a mistake here."""
        raise LocatedError.at(self, problem, hint) from None


class LocatedError(PipelineError):
    """A mistake at a ``location`` in a file."""

    location: Location
    problem: str

    @classmethod
    def at(cls, location: Location, problem: str, hint: str) -> Self:
        """Return an error whose message begins with its location."""
        error = cls(f"{location}: {problem}", hint=hint)
        error.location = location
        error.problem = problem
        return error


@dataclass(frozen=True, slots=True)
class TableWarning:
    """A part of a table's statement that has no effect."""

    location: Location
    text: str

    def __str__(self) -> str:
        return f"{self.location}: {self.text}"


def check_name(name: str, location: Location) -> None:
    """Raise a `PipelineError` for a name that could clash with the internal names of plans."""
    if name.startswith("__"):
        location.refuse(f"the name {name} is reserved, like all that begin with two underscores", "rename it")


def check_topic_name(name: str, location: Location) -> None:
    """Raise a `PipelineError` unless Kafka, Avro and Cassandra all allow a name."""
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,47}", name):
        location.refuse(
            f"{name!r} cannot be the name of a topic and a table",
            "use up to 48 ASCII letters, digits and underscores, and no digit first",
        )


@dataclass(frozen=True, slots=True)
class ColumnDefault:
    """The value of a ``DEFAULT``.

    ``text`` is its JSON as the gateway takes it. ``avro_value`` is the default in the Avro schema; None if Avro cannot express
    it.
    """

    text: str
    avro_value: Any = field(compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SqlColumn:
    """A column of a table or view.

    Attributes:
        type: as DuckDB prints it, such as ``DECIMAL(12,2)``.
        per_second: the units per second in which a topic that is declared in Python stores a time.
        time_digits: times are rounded to this many digits after the second.
        old_names: its names before renames, which records and stored rows may still have.
        is_arrival_time: whether its value is the broker's timestamp of the record, whatever the sender has written.
    """

    name: str
    type: str
    is_nullable: bool = True
    location: Location = field(default=Location(), compare=False, repr=False, kw_only=True)
    per_second: int | None = field(default=None, compare=False, repr=False)
    default: ColumnDefault | None = field(default=None, repr=False, kw_only=True)
    time_digits: int | None = field(default=None, repr=False, kw_only=True)
    old_names: tuple[str, ...] = field(default=(), repr=False, kw_only=True)
    is_arrival_time: bool = field(default=False, repr=False, kw_only=True)

    @property
    def names(self) -> tuple[str, ...]:
        """Its name, and then the old ones."""
        return self.name, *self.old_names


@dataclass(frozen=True, slots=True)
class ColumnRename:
    """An entry of the option ``renamed_from``."""

    name: str
    old_name: str
    location: Location = field(default=Location(), compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SqlTable:
    """A Kafka topic as views see it: a table of events or, with a primary key, a changing table.

    Attributes:
        name: its name in SQL.
        topic: the name of the topic to which producers write.
        key: the column that producers use as the record key.
        time: the column with the time of an event.
        identity: events that agree in all these columns count once, unless one is null. Of a tuple of columns, the first that
            is not null counts.
        primary_key: a changing table has one row for each value of these columns.
        version: among the records of one primary key, the one with the greatest values here wins, and then the last in the log.
        deleted: a boolean column that says that the primary key has no row.
        source: a topic of another system, whose records are copied into this one.
        retention_ms: events or rows expire so long after their time; 0 keeps them.
        ignores_unknown_fields: whether producers drop undeclared fields, at any depth, instead of rejecting the row.
        takes_time_of_receipt: whether the gateway gives the current time to an event without one, instead of rejecting it.
        ignores_conflicts: whether it drops an event with a known identity but other values, instead of refusing it.
        checks: a record that fails one is refused, unless it is a deletion.
        warnings: what its statement says, but fluvial does not do.
        division: how the deployment divides keys among tasks. `Catalog.with_division` sets it.
    """

    name: str
    topic: str
    columns: tuple[SqlColumn, ...]
    key: str | None = None
    time: str | None = None
    identity: tuple[str | tuple[str, ...], ...] = ()
    primary_key: tuple[str, ...] = ()
    version: tuple[str, ...] = ()
    deleted: str | None = None
    source: External | None = None
    location: Location = field(default=Location(), compare=False)
    retention_ms: int = 0
    ignores_unknown_fields: bool = False
    checks: tuple[TableCheck, ...] = ()
    warnings: tuple[TableWarning, ...] = field(default=(), compare=False, repr=False)
    division: Division = field(default=Division(), compare=False, repr=False)
    takes_time_of_receipt: bool = False
    ignores_conflicts: bool = False

    @property
    def task_topic(self) -> str:
        """The topic that workers read for the table, with one partition for each task. Checkpoints have its offsets."""
        return self.division.name_task_topic(self.topic)

    @property
    def has_change_data(self) -> bool:
        """Whether its records are Debezium's, which the database's log orders instead of a ``version``."""
        return self.source is not None and self.source.format == "debezium"

    @property
    def has_external_changes(self) -> bool:
        """Whether it is a changing table that a copier fills, in any format."""
        return self.source is not None and bool(self.primary_key)

    @property
    def arrival_time(self) -> str | None:
        """The column with the time at which Kafka has received an event."""
        return next((column.name for column in self.columns if column.is_arrival_time), None)

    @property
    def sent_columns(self) -> tuple[SqlColumn, ...]:
        """The columns whose values come from the sender. Only these are compared between events with the same identity."""
        return tuple(column for column in self.columns if not column.is_arrival_time)

    @property
    def has_expiring_rows(self) -> bool:
        """Whether it is a changing table with a retention."""
        return bool(self.primary_key and self.retention_ms)

    @property
    def new_names(self) -> dict[str, str]:
        """The names of its renamed columns, by their old names."""
        return {old_name: column.name for column in self.columns for old_name in column.old_names}

    @property
    def version_beyond_key(self) -> tuple[str, ...]:
        """The ``version`` columns outside of the primary key. A tombstone lacks these, because it only has the primary key."""
        return tuple(name for name in self.version if name not in self.primary_key)

    @property
    def identity_columns(self) -> tuple[str, ...]:
        """All columns that the identity names."""
        return tuple(name for part in self.identity for name in ((part,) if isinstance(part, str) else part))

    @property
    def scope_columns(self) -> tuple[str, ...]:
        """The columns by whose hash its files are sorted, in the rows where none of them is null."""
        if self.primary_key:
            return self.primary_key
        is_own_index = self.time in self.identity and self.identity == self.identity_columns
        return tuple(name for name in self.identity_columns if name != self.time) if is_own_index else ()


@dataclass(frozen=True, slots=True)
class ViewAlert:
    """Makes the rows of a view alerts. ``value`` and ``bound`` name the numeric columns that these report.

    ``rule`` replaces the view's name in its alerts. It is no part of the plan's digest.
    """

    severity: str = "warning"
    value: str | None = None
    bound: str | None = None
    rule: str | None = field(default=None, repr=False)
    location: Location = field(default=Location(), compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class View:
    """A materialized view, which is a Cassandra table that equals ``select``; or a saved query, which has no table.

    Attributes:
        column_names: of a saved query, the names of its first columns.
        written: the user's text, if planning has replaced ``select`` by plain SQL.
        macros: the macros that planning has expanded in it.
        former_text: ``select`` and ``location`` as earlier releases expanded them, if these chose another order of rows.
        key: the columns by which its table is partitioned; None derives them.
        location: where ``select`` begins.
        time: the column by which its rows are ordered and expire; None derives it.
        retention_ms: rows leave its table so long after their time; 0 keeps them.
        order: the columns by which each partition of its table is sorted, with their directions.
        bucket: the span of time that a partition covers; None derives it.
        renames: the old names of its columns. Rows of expired events, which cannot be computed again, keep these values.
        zone: the time zone in which its readers take and show times by default.
        lag_ms: how long a change may wait for its next refresh; 0 refreshes it as often as possible. It is no part of any digest.
        on_expiry: "freeze" lets expired events keep their matches in joins, and "keep" stores what the view needs of them.
            With None, the view must be exact without either.
        functions: the Python functions that it may call. The planner sets them.
    """

    name: str
    select: str
    key: tuple[str, ...] | None = None
    location: Location = field(default=Location(), compare=False)
    key_location: Location = field(default=Location(), compare=False, repr=False)
    alert: ViewAlert | None = None
    time: str | None = None
    time_location: Location = field(default=Location(), compare=False, repr=False)
    retention_ms: int = 0
    retention_location: Location = field(default=Location(), compare=False, repr=False)
    order: tuple[tuple[str, Literal["asc", "desc"]], ...] = ()
    order_location: Location = field(default=Location(), compare=False, repr=False)
    bucket: Literal["none", "day", "month", "year"] | None = None
    bucket_location: Location = field(default=Location(), compare=False, repr=False)
    renames: tuple[ColumnRename, ...] = field(default=(), kw_only=True, repr=False)
    on_expiry: OnExpiry | None = field(default=None, kw_only=True)
    on_expiry_location: Location = field(default=Location(), kw_only=True, compare=False, repr=False)
    zone: str | None = field(default=None, kw_only=True, repr=False)
    lag_ms: int = field(default=0, kw_only=True, repr=False)
    is_materialized: bool = field(default=True, kw_only=True)
    column_names: tuple[str, ...] = field(default=(), kw_only=True)
    written: str = field(default="", kw_only=True, compare=False, repr=False)
    macros: "tuple[Macro, ...]" = field(default=(), kw_only=True, compare=False, repr=False)
    former_text: tuple[str, Location] | None = field(default=None, kw_only=True, compare=False, repr=False)

    @property
    def former(self) -> "View":
        """The view with its ``former_text``. Its outline follows from that, so that its table stays the same."""
        if self.former_text is None:
            return self
        select, location = self.former_text
        return replace(self, select=select, location=location, former_text=None)

    @property
    def rule_name(self) -> str:
        """The rule that its alerts name."""
        return (self.alert and self.alert.rule) or self.name

    @property
    def text(self) -> str:
        """Its query as the user has written it."""
        return self.written or self.select

    @property
    def has_layout_options(self) -> bool:
        """Whether an option chooses the layout of its table."""
        return bool(self.order or self.time or self.bucket)

    functions: "tuple[Function[..., Any], ...]" = field(default=(), compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SavedQuery:
    """A valid saved query.

    Attributes:
        declared: its ``select`` is plain SQL.
        sources: the tables and views that it names, in lower case.
        columns: none if it reads something that only readers have, such as ``alerts``.
    """

    declared: View
    sources: tuple[str, ...]
    columns: tuple[SqlColumn, ...]

    @property
    def name(self) -> str:
        """Its name in SQL."""
        return self.declared.name


@dataclass(frozen=True, slots=True)
class MacroParameter:
    """A parameter of a macro. ``type`` may be empty, and ``default`` is empty or a ``SELECT`` of the value."""

    name: str
    type: str = ""
    default: str = ""
    default_location: Location = field(default=Location(), compare=False, repr=False)

    def __str__(self) -> str:
        default = self.default and f":= {self.default.removeprefix('SELECT (').removesuffix(')')}"
        return " ".join(filter(None, (self.name, self.type, default)))


@dataclass(frozen=True, slots=True)
class MacroForm:
    """One form of a macro: its parameters and its body.

    ``select`` is the query of a table macro, or else selects the expression.
    """

    parameters: tuple[MacroParameter, ...]
    select: str
    is_table: bool
    location: Location = field(default=Location(), compare=False, repr=False)

    @property
    def argument_counts(self) -> range:
        """How many arguments a call can have."""
        return range(sum(not parameter.default for parameter in self.parameters), len(self.parameters) + 1)

    @property
    def signature(self) -> str:
        """Its parameters in parentheses."""
        return f"({', '.join(map(str, self.parameters))})"


@dataclass(frozen=True, slots=True)
class Macro:
    """A macro of DuckDB. ``definition`` is what follows its name in ``CREATE MACRO``."""

    name: str
    forms: tuple[MacroForm, ...]
    definition: str = ""
    location: Location = field(default=Location(), compare=False)

    @property
    def is_table(self) -> bool:
        """Whether it is called in ``FROM``."""
        return self.forms[0].is_table

    @property
    def selects(self) -> list[str]:
        """The queries with its bodies and its defaults."""
        defaults = [parameter.default for form in self.forms for parameter in form.parameters if parameter.default]
        return [*(form.select for form in self.forms), *defaults]
