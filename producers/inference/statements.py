"""The result of `fluvial infer`, and the SQL statements that declare its table and a first view of that table.

The view counts rows and aggregates one measure, by some columns and by time buckets of a "grain", such as an hour. For a
cumulative meter, it reads fluvial's table function ``increase`` instead of the table.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.producers.files.column_names import remove_accents
from fluvial.producers.inference.measures import Measure, MeasureKind
from fluvial.producers.inference.proposals import FirstView
from fluvial.stream_apps.declare.sql.definitions import SqlTable

_OFFSET = re.compile(r"(?P<sign>[-+])(?P<hours>\d\d):(?P<minutes>\d\d)")


@dataclass(frozen=True, slots=True)
class InferredTable:
    """A table that fits some files or a topic, and a first view of it.

    Attributes:
        view_prefix: the beginning of the view's name.
        notes: sentences about what the rows do not prove, and the user should check.
        options: the options that an import of the files needs besides those of the user, quoted for a shell.
        warning: a comment for the top of the SQL file.
    """

    table: SqlTable
    view: FirstView
    view_prefix: str
    notes: tuple[str, ...]
    options: tuple[str, ...] = ()
    warning: str = ""

    @property
    def view_name(self) -> str:
        """The name of the view, which ends in its time bucket."""
        return f"{self.view_prefix}_{self.view.grain if self.view.time else 'count'}"

    @property
    def sql(self) -> str:
        """The content of a SQL file that declares the table and the view."""
        comment = f"-- {self.warning}\n" if self.warning else ""
        return f"{comment}{format_table(self.table)}\n{_format_view(self.view, self.view_name, self.table.name)}"


def name_table(source: str) -> str:
    """Return a name for the table of a file or a topic."""
    return re.sub(r"\W", "_", remove_accents(source), flags=re.ASCII).lower().lstrip("_0123456789")[:40] or "events"


def format_table(table: SqlTable) -> str:
    """Return the statement that declares a table. Only the options that an inference can choose are written."""
    parts = [
        f"{format_name(column.name)} {column.type.replace(TIMESTAMPTZ, 'TIMESTAMPTZ')}{'' if column.is_nullable else ' NOT NULL'}"
        for column in table.columns
    ]
    if table.primary_key:
        parts.append(f"PRIMARY KEY ({', '.join(map(format_name, table.primary_key))})")
    options: dict[str, str | Mapping[str, str] | None] = {
        "key": table.key,
        "time": table.time,
        "identity": ", ".join(table.identity_columns),
        "on_conflict": "ignore" if table.ignores_conflicts else None,
    }
    if (source := table.source) is not None:
        options |= {
            "external": source.topic,
            "format": source.format,
            "fields": source.fields,
            "where": {path: str(value) for path, value in source.where.items()},
            "explode": source.explode,
            "time_zone": source.time_zone,
            "time_unit": None if source.time_unit == "auto" else source.time_unit,
            "logical_types": source.logical_types,
        }
    settings = [f"{name} = {_format_value(value)}" for name, value in options.items() if value]
    with_clause = f" WITH {_format_list(settings)}" if settings else ""
    return f"CREATE TABLE {format_name(table.name)} {_format_list(parts)}{with_clause};\n"


def format_name(name: str) -> str:
    """Return a name, in quotes if it needs them."""
    return name if name.isidentifier() and name.lower() not in _keywords() else quote_name(name)


def _format_list(items: list[str]) -> str:
    return "(\n    " + ",\n    ".join(items) + "\n)"


def _format_value(value: str | Mapping[str, str]) -> str:
    if isinstance(value, str):
        return quote_text(value)
    return "{" + ", ".join(f"{quote_text(name)}: {quote_text(text)}" for name, text in value.items()) + "}"


@cache
def _keywords() -> frozenset[str]:
    with connect_duckdb() as database:
        rows = database.sql("SELECT keyword_name FROM duckdb_keywords() WHERE keyword_category <> 'unreserved'")
        return frozenset(name for (name,) in rows.fetchall())


def _format_view(view: FirstView, name: str, table_name: str) -> str:
    columns = list(map(format_name, view.groups))
    source = format_name(table_name)
    if view.time and view.measure and view.measure.kind is MeasureKind.CUMULATIVE:
        window, source = _format_steps(
            view, f"{source}, {_format_key(columns)}, {format_name(view.time)}, {format_name(view.measure.name)}"
        )
        columns += [window, f"sum(increase) AS increase_{view.measure.name}"]
    else:
        columns += [f"{_format_bucket(view, view.time)} AS window_start"] if view.time else []
        columns += ["count(*) AS row_count", *(_format_aggregates(view.measure) if view.measure else ())]
    options = " WITH (order = 'window_start DESC')" if view.time else ""
    return f"CREATE MATERIALIZED VIEW {name}{options} AS\nSELECT {', '.join(columns)}\nFROM {source} GROUP BY ALL;\n"


def _format_bucket(view: FirstView, time: str) -> str:
    arguments = [f"INTERVAL 1 {view.grain.upper()}", format_name(time)]
    if view.zone and view.has_calendar_grain:
        arguments.append(_format_zone(view.zone))
    return f"time_bucket({', '.join(arguments)})"


def _format_zone(zone: str) -> str:
    offset = _OFFSET.fullmatch(zone)
    if offset is None:
        return quote_text(zone)
    # East of Greenwich, days begin before those of UTC.
    minutes = 60 * int(offset["hours"]) + int(offset["minutes"])
    return f"INTERVAL '{-minutes if offset['sign'] == '+' else minutes} minutes'"


def _format_aggregates(measure: Measure) -> list[str]:
    name = measure.name
    column = format_name(name)
    if measure.kind is MeasureKind.LEVEL:
        return [f"avg({column}) AS avg_{name}"]
    if measure.kind is MeasureKind.UNCLEAR:
        return [f"min({column}) AS min_{name}", f"max({column}) AS max_{name}"]
    aggregates = [f"sum({column}) AS total_{name}"]
    if measure.unit_price:
        aggregates.append(f"sum({column} * {format_name(measure.unit_price)}) AS total_amount")
    return aggregates


def _format_key(columns: Sequence[str]) -> str:
    return f"({', '.join(columns)})" if len(columns) > 1 else "".join(columns) or "1"


def _format_steps(view: FirstView, arguments: str) -> tuple[str, str]:
    """Return the window and the source of a counter's view. `increase` takes the name of a zone, but no offset."""
    zone = view.zone if view.has_calendar_grain else None
    if zone and _OFFSET.fullmatch(zone):
        return f"{_format_bucket(view, 'window_start')} AS window_start", f"increase({arguments}, INTERVAL 15 MINUTE)"
    option = f", zone := {quote_text(zone)}" if zone else ""
    return "window_start", f"increase({arguments}, INTERVAL 1 {view.grain.upper()}{option})"
