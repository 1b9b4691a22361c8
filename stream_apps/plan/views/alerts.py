"""Adds the last nodes of a view that is an alert.

    … GROUP BY site, fridge        →        … → compute 'north,f1' → repartition by that text

An alert is a view with the option ``alert``, whose rows are also published as alerts. These nodes join the key columns of a row
into one text, the key of the alert, and repartition by it. So a row that moves to another partition stays the same alert, and
`fluvial apply` knows the partition of a stored alert.
"""

from collections.abc import Sequence

from fluvial.stream_apps.declare.sql.definitions import ViewAlert
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.names import Relation
from fluvial.stream_apps.plan.views.nodes import Node, is_number
from fluvial.stream_apps.plan.views.syntax import parse_expression


def plan_alert(
    builder: Builder, result: Relation, alert: ViewAlert, key: Sequence[str], time: str | None
) -> tuple[Node, list[str]]:
    """Return the new last node, and its columns with the alert's key, its time in ms, its value and its bound.

    Raises:
        PipelineError: the value or bound is no numeric column.
    """
    columns = {one.name: one.column for one in result.fields}

    def as_double(name: str | None) -> str:
        if name is None:
            return "'nan'::DOUBLE"
        column = columns[find_column(name, list(columns), alert.location)]
        if not is_number(builder.types[column]):
            alert.location.refuse(f"column {name} is {builder.types[column]}", "use numbers as value and bound")
        return f"coalesce({column}::DOUBLE, 'nan')"

    key_text = write_alert_key([columns[name] for name in key])
    time_ms = f"coalesce(try(epoch_ms({columns[time]})), 0)" if time else "NULL::BIGINT"
    expressions = [key_text, time_ms, as_double(alert.value), as_double(alert.bound)]
    node, alert_columns = builder.compute(result.node, list(map(parse_expression, expressions)))
    builder.labels[alert_columns[0]] = f"the key of the alert ({', '.join(key)})"
    return exchange(node, alert_columns[:1]), alert_columns


def write_alert_key(columns: Sequence[str]) -> str:
    """Return the SQL expression for the key of an alert: the escaped values of ``columns``, joined by commas."""
    # All keys of alerts use this escaping. It never yields %00, which can therefore stand for null.
    parts = [f"coalesce(replace(replace({column}::VARCHAR, '%', '%25'), ',', '%2C'), '%00')" for column in columns]
    return _shorten(" || ',' || ".join(parts) or "''")


def _shorten(text: str) -> str:
    """Return SQL for a text that Kafka and Cassandra accept as a key, however long it is."""
    return f"CASE WHEN length({text}) > 1000 THEN left({text}, 1000) || md5({text}) ELSE {text} END"
