"""Writes the SQL by which the audit derives the current rows of an external changing table from its records.

It shares no code with the workers' tables, so that it checks them independently. The records are either plain versions of rows,
or change data from a database, with snapshots, truncations and columns that a change leaves out as unchanged.

For change data, the records of each key are folded in their order of arrival. ``__old`` is the state so far, and ``__new`` the
next record. ``place`` and ``ms`` are its position and time in the source database, and ``streamed`` has those of the last change
before a snapshot. ``arrivals`` lists the records from which the row has its values.
"""

from fluvial.base.formats.avro.change_fields import CHANGE_KEY, CHANGE_SEQUENCE, CHANGE_TABLE, UNCHANGED
from fluvial.base.formats.avro.sql_types import IS_SNAPSHOT, IS_TRUNCATION, SOURCE_MS, SOURCE_POSITION, TOMBSTONE
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.stream_apps.declare.sql.definitions import SqlTable

# Further columns of the records: a number that ascends in their order of arrival, and their partition.
ARRIVAL = "__arrival"
PARTITION = "__partition"

_IS_UNDATED_SOURCE = "(__new.ms = 0 AND __old.ms = 0 AND NOT (__new.is_snapshot AND __old.is_snapshot))"
_IS_OLDER = f"""CASE
    WHEN __new.is_snapshot AND __new.ms = 0 AND {_IS_UNDATED_SOURCE} IS NOT TRUE THEN false
    WHEN NOT __new.is_snapshot AND NOT __new.truncates AND __new.ms <= __old.streamed.ms
        AND (__new.place <= __old.streamed.place OR __new.place < __old.place) THEN true
    WHEN __new.place IS NULL OR __old.place IS NULL THEN (__new.truncates OR __old.truncates) AND __new.ms < __old.ms
    WHEN __new.place >= __old.place OR __new.ms > __old.ms THEN false
    WHEN __old.is_snapshot AND NOT __new.is_snapshot AND NOT __new.truncates AND NOT contains(__new.place, ':') THEN false
    ELSE __new.ms < __old.ms OR {_IS_UNDATED_SOURCE} OR __new.truncates OR __old.truncates
        OR __new.source <> __old.source OR __new.source_key <> __old.source_key
        OR (split_part(__new.sequence, '/', 1) = split_part(__old.sequence, '/', 1) AND __new.sequence < __old.sequence)
END"""
_LAST_CHANGE = "(CASE WHEN __old.is_snapshot THEN __old.streamed ELSE {place: __old.place, ms: __old.ms} END)"
_NEXT_STATE = f"""CASE
    WHEN __new.deletes AND __new.ms IS NULL AND NOT __new.truncates THEN struct_update(
        __old,
        deletes := __old.deletes OR (__old.skips_tombstone OR __new.source_key <> __old.source_key) IS NOT true,
        skips_tombstone := false
    )
    WHEN __new.truncates AND __new.source <> __old.source THEN __old
    WHEN {_IS_OLDER} THEN struct_update(__old, skips_tombstone := if(__new.truncates, __old.skips_tombstone, __new.deletes))
    ELSE struct_update(
        __new,
        arrivals := if(__new.inherits AND NOT __old.deletes, __old.arrivals || __new.arrivals, __new.arrivals),
        streamed := CASE
            WHEN __new.is_snapshot AND {_LAST_CHANGE}.place IS NOT NULL
                AND (__new.place > {_LAST_CHANGE}.place OR __new.ms > {_LAST_CHANGE}.ms) THEN {_LAST_CHANGE}
        END
    )
END"""


def select_external_rows(table: SqlTable, log: str) -> str:
    """Return the query for the rows. Each column is from the last applied record that has it. ``log`` is quoted."""
    key = ", ".join(map(quote_name, table.primary_key))
    arrivals = _select_applied_changes(log, key) if table.has_change_data else _select_applied_versions(table, log, key)
    values = ", ".join(
        f"last({quote_name(column.name)} ORDER BY {ARRIVAL}) "
        f"FILTER (list_contains(string_split({UNCHANGED}, ','), {quote_text(column.name)}) IS NOT true) "
        f"AS {quote_name(column.name)}"
        for column in table.columns
    )
    required = [column.name for column in table.columns if not column.is_nullable]
    conditions = ["true", *(f"{quote_name(name)} IS NOT NULL" for name in required)]
    if table.deleted:
        conditions.append(f"{quote_name(table.deleted)} IS NOT true")
    groups = f"{key}, {PARTITION}" if table.has_change_data else key
    rows = f"FROM {log} SELECT {values} WHERE {ARRIVAL} IN ({arrivals}) GROUP BY {groups}"
    return f"FROM ({rows}) WHERE {' AND '.join(conditions)}"


def _select_applied_versions(table: SqlTable, log: str, key: str) -> str:
    """Return the query for the records that were the newest when they arrived, after the last deletion of their key."""
    order = ", ".join(f"{quote_name(name)} NULLS FIRST" for name in (*table.version, ARRIVAL))
    has_no_version = " AND ".join(["true", *(f"{quote_name(name)} IS NULL" for name in table.version_beyond_key)])
    return f"""
        WITH __ranked AS (
            FROM {log} SELECT *, row_number() OVER (PARTITION BY {key} ORDER BY {order}) AS __rank
        ), __applied AS (
            FROM __ranked
            QUALIFY __rank = max(__rank) OVER (PARTITION BY {key} ORDER BY {ARRIVAL}) OR ({TOMBSTONE} AND {has_no_version})
        )
        FROM __applied SELECT {ARRIVAL} QUALIFY {ARRIVAL} > max(if({TOMBSTONE}, {ARRIVAL}, -1)) OVER (PARTITION BY {key})"""  # noqa: S608 -- quoted


def _select_applied_changes(log: str, key: str) -> str:
    """Return the query for the records from which the current rows of change data have their values."""
    return f"""
        WITH __steps AS (
            SELECT {key}, {PARTITION}, {ARRIVAL}, {{
                arrivals: [{ARRIVAL}], place: {SOURCE_POSITION}, ms: {SOURCE_MS}, sequence: {CHANGE_SEQUENCE},
                source: {CHANGE_TABLE}, source_key: {CHANGE_KEY}, is_snapshot: {IS_SNAPSHOT} IS true,
                truncates: {IS_TRUNCATION} IS true, deletes: {TOMBSTONE} IS true, inherits: {UNCHANGED} IS NOT NULL,
                skips_tombstone: false, streamed: NULL::STRUCT(place VARCHAR, ms BIGINT)
            }} AS __step FROM {log}
        ), __keys AS (
            SELECT {key}, {PARTITION}, min({ARRIVAL}) AS __first, arg_min_null(__step.source, {ARRIVAL}) AS __source
            FROM __steps WHERE NOT __step.truncates GROUP BY ALL
        ), __truncations AS (
            SELECT {PARTITION}, {ARRIVAL}, __step FROM __steps WHERE __step.truncates AND __step.deletes
        ), __histories AS (
            FROM __steps WHERE NOT __step.truncates
            UNION ALL BY NAME
            FROM __keys JOIN __truncations USING ({PARTITION})
            WHERE {ARRIVAL} > __first OR __step.source IS NULL OR __step.source = __source
        ), __outcomes AS (
            SELECT list_reduce(list(__step ORDER BY {ARRIVAL}), lambda __old, __new: {_NEXT_STATE}) AS outcome
            FROM __histories GROUP BY {key}, {PARTITION}
        )
        SELECT unnest(outcome.arrivals) FROM __outcomes WHERE NOT outcome.deletes"""  # noqa: S608 -- quoted
