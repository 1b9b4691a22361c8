"""The steps that store a table and run the nodes of a view, and the descriptions that their checkpoints store.

A "description" is a dict with a text for each part of a declaration, such as a column or an option. `fluvial plan` compares the
stored description with the present one to say what has changed.
"""

import re
from dataclasses import dataclass

from fluvial.base.formats.durations import format_duration
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.declare.sql.functions import read_digest, restore_names
from fluvial.stream_apps.plan.digests import DIGEST, SELECT_OF, digest_text
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.table_schemas import list_record_key_columns

# This prefix and the name of a table form the name of the table's step, of its state and of its rebuild.
TABLE_PREFIX = "table:"
# Keys in a view's part of a checkpoint. For a view that reads the clock: the time of the last finished epoch.
CLOCK_MS = "clock_ms"
# True for a view whose published ids are derived from key columns.
HAS_IDS_BY_KEY = "has_ids_by_key"
# The names of these key columns.
ID_KEY = "id_key"
# Spaces outside of quotes are only formatting.
_SPACES = re.compile(r"""('[^']*'|"(?:[^"\\]|\\.)*")| """)


def describe_view(view: PlannedView) -> dict[str, str]:
    """Return a text for each part of a view. Only `DIGEST` says whether it has changed: a new comment changes others too."""
    parts = {DIGEST: view.digest, "key": f"({', '.join(view.key)})"}
    views = (view.declared, *view.upstream)
    texts = {one.name: ", ".join(one.column_names) + one.text for one in views}
    texts |= {f"macro {macro.name}": macro.definition for one in views for macro in one.macros}
    parts |= {SELECT_OF + name: digest_text(ascii("".join(text.split()))) for name, text in texts.items()}
    parts |= {f"function {restore_names(name)}": read_digest(name) for name in view.stored_function_names}
    parts |= {f"column {column.name}": column.type for column in view.columns}
    if view.declared.time:
        parts["time"] = str(view.time)
    if layout := view.declared_layout:
        parts["order"] = ", ".join(f"{name} {direction.upper()}" for name, direction in layout.order) or "none"
        parts["bucket"] = layout.bucket or "none"
    if view.declared.retention_ms:
        parts["retention"] = format_duration(view.declared.retention_ms)
    if view.declared.on_expiry:
        parts["on_expiry"] = view.declared.on_expiry
    if alert := view.declared.alert:
        parts["alert"] = f"{alert.severity}, value {alert.value or 'none'}, bound {alert.bound or 'none'}"
    for name, table in view.tables.items():
        fields = view.fields_of(name)
        parts |= {f"input {name}.{column.name}": column.type for column in table.columns if column.name in fields}
        parts |= describe_options(table)
        if table.has_expiring_rows:
            parts[f"expiry of the rows of {name}"] = "on"
    return parts


def describe_options(table: SqlTable) -> dict[str, str]:
    """Return the parts of a view's description that say how a table is declared."""
    options = {"key": table.key, **_describe_rules(table)}
    return {f"{option} of {table.name}": value for option, value in options.items() if value}


def _describe_rules(table: SqlTable) -> dict[str, str | None]:
    return {
        "time": table.time,
        "identity": ", ".join(table.identity_columns),
        "primary key": ", ".join(table.primary_key),
        "version": "the database's log" if table.has_change_data else ", ".join(table.version),
        "deleted": table.deleted,
    }


def describe_constraints(table: SqlTable) -> dict[str, str]:
    """Return what decides how the records of a table are read, such as checks and defaults. A change of that rebuilds it."""
    parts = {f"default of {column.name}": column.default.text for column in table.columns if column.default}
    parts |= {f"precision of {one.name}": str(one.time_digits) for one in table.columns if one.time_digits is not None}
    parts |= {"arrival_time": table.arrival_time} if table.arrival_time else {}
    return parts | {str(check): "enforced" for check in table.checks}


@dataclass(frozen=True)
class TableStep(Step):
    """Stores the rows of a table.

    Attributes:
        starter: the class that gives the table a state if a checkpoint lacks one. Like ``operator``, it is a name.
        guess_check: the name of the function that refuses the events for which a router has guessed the wrong task.
    """

    operator = "fluvial.stream_apps.views.runtime.table_operator:TableOperator"
    starter = "fluvial.stream_apps.views.deployment.table_starter:TableStarter"
    guess_check = "fluvial.stream_apps.views.routing.guesses:refuse_misrouted"
    table: SqlTable

    @property
    def name(self) -> str:
        return TABLE_PREFIX + self.table.name

    @property
    def digest(self) -> str:
        """A digest of what decides which records become rows, and their order. Other columns and DuckDB have no influence."""
        table = self.table
        types = {column.name: column.type for column in table.columns}
        hashed_types = [types[name] for name in (*table.identity_columns, *table.primary_key)]
        rules = (table.time, table.identity, table.primary_key, table.version, table.has_change_data, hashed_types)
        constraints = sorted(_SPACES.sub(r"\1", f"{part}={text}") for part, text in describe_constraints(table).items())
        return digest_text(ascii((*rules, *constraints)))

    @property
    def declaration_digest(self) -> str:
        """A digest of the table's description and of all its columns. Unlike `digest`, it covers the record key too."""
        columns = [(column.name, column.type) for column in self.table.columns]
        return digest_text(ascii((self.describe(), columns)))

    def describe(self) -> dict[str, str]:
        """Return the description of the table: its digest, its record key, its rules and its constraints."""
        table = self.table
        record_key = f"({', '.join(list_record_key_columns(table))})"
        parts = {DIGEST: self.digest, "record key": record_key, **_describe_rules(table)}
        return {part: text for part, text in parts.items() if text} | describe_constraints(table)


@dataclass(frozen=True)
class ViewStep(Step):
    """Runs the nodes of a view that belong to one topic. ``place`` names its table, or is `SHUFFLE` for the shuffle topic."""

    operator = "fluvial.stream_apps.views.runtime.view_operator:ViewOperator"
    #: Whether it is the replaced version of the view, which runs until the new one has caught up.
    is_replaced = False
    can_be_isolated = True
    view: PlannedView
    place: str

    @property
    def name(self) -> str:
        return self.view.name

    @property
    def source(self) -> str | None:
        """The name of the step that stores its table; None on the shuffle topic."""
        return None if self.place == SHUFFLE else TABLE_PREFIX + self.place

    @property
    def upstream_names(self) -> tuple[str, ...]:
        return tuple(view.name for view in self.view.upstream)

    @property
    def lag_ms(self) -> int:
        return self.view.declared.lag_ms

    def choose_operator(self) -> str:
        """Return the name of the class to run. A released plan with a shuffle topic of its own needs another one."""
        return (
            self.operator
            if self.view.has_shared_shuffle
            else "fluvial.stream_apps.views.upgrade.operator:EarlyPlanOperator"
        )

    @property
    def can_skip_records(self) -> bool:
        # Shuffled records are differences. Without one of them, rows stay that follow from no input.
        return self.place != SHUFFLE

    @property
    def output_topics(self) -> tuple[str, ...]:
        return (self.view.result_topic, *([self.view.shuffle_topic] if SHUFFLE in self.view.topics else []))

    def describe(self) -> dict[str, str]:
        return describe_view(self.view)
