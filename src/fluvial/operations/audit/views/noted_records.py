"""Writes the SQL by which the audit handles retries and partial rows in the records of a table.

It shares no code with the stored tables, so that it checks them independently. A record can have two notes besides its values: a
retry id, and a list of the columns that its producer has not stated. A record is a retry of an earlier one with the same id if it
repeats all that it states, or "extends" that record by values where it has null.

``log`` is the quoted name of the relation with the records, and `ARRIVAL` is the column with their order.
"""

from fluvial.base.formats.avro.sql_types import TIMESTAMPS, TOMBSTONE
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.transport.row_headers import ALL_NULLS
from fluvial.operations.audit.views.external_rows import ARRIVAL
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.views.tables.sender_columns import APPEND_TIME, RESETS_VERSION, RETRY_ID, UNSTATED


def select_first_attempts(table: SqlTable, log: str) -> str:
    """Return the query for the events that neither repeat nor extend a stored one with the same retry id."""
    names = [ARRIVAL, UNSTATED, *(quote_name(column.name) for column in table.columns)]
    attempts = f"list([struct_pack({', '.join(names)})] ORDER BY {ARRIVAL})"
    is_known = f"list_bool_or(list_transform(stored, lambda old: {_is_retry(table, 'new[1]', 'old')}))"
    stored = f"list_reduce({attempts}, lambda stored, new: if({is_known}, stored, stored || new))"
    shared_ids = f"FROM {log} SELECT {RETRY_ID} WHERE {RETRY_ID} IS NOT NULL GROUP BY ALL HAVING count(*) > 1"
    is_shared = f"{RETRY_ID} IN ({shared_ids})"
    arrivals = f"unnest(list_transform({stored}, lambda event: event.{ARRIVAL}))"
    first_attempts = f"FROM {log} SELECT {arrivals} WHERE {is_shared} GROUP BY {RETRY_ID}"
    return f"FROM {log} WHERE ({is_shared}) IS NOT true OR {ARRIVAL} IN ({first_attempts})"


def select_retries_of(table: SqlTable, log: str, condition: str) -> str:
    """Return the query for the arrivals of the later records that the table has dropped because of some events."""
    pairs = f"(FROM {log} WHERE {condition}) AS old JOIN {log} AS new USING ({RETRY_ID})"
    return (
        f"FROM {pairs} SELECT new.{ARRIVAL} WHERE new.{ARRIVAL} > old.{ARRIVAL} AND ({_is_retry(table, 'new', 'old')})"
    )


def _is_retry(table: SqlTable, new: str, old: str) -> str:
    repeats, extends = [], []
    for column in table.sent_columns:
        name = quote_name(column.name)
        is_equal = f"{new}.{name} IS NOT DISTINCT FROM {old}.{name}"
        repeats.append(f"({is_equal} OR NOT {_is_stated(column, f'{new}.')})")
        extends.append(f"({is_equal} OR {old}.{name} IS NULL)")
    return f"{' AND '.join(repeats)} OR {' AND '.join(extends)}"


def select_whole_rows(table: SqlTable, log: str) -> str:
    """Return the query for the records of a changing table, with the newest stated values in the newest of each key.

    Without a version, it leaves out the retries.
    """
    key = ", ".join(map(quote_name, table.primary_key))
    if not table.version:
        values = ", ".join(quote_name(column.name) for column in table.columns if column.type not in TIMESTAMPS)
        first_time = (
            f"first({APPEND_TIME}) OVER (PARTITION BY {key}, {RETRY_ID}, row({values or 'NULL'}) ORDER BY {ARRIVAL})"
        )
        log = f"(FROM {log} QUALIFY {RETRY_ID} IS NULL OR {APPEND_TIME} = {first_time})"
    is_deletion = " OR ".join(f"{quote_name(name)} IS true" for name in (TOMBSTONE, table.deleted) if name)
    is_burial = " AND ".join([TOMBSTONE, *(f"{quote_name(name)} IS NULL" for name in table.version_beyond_key)])
    # Of the records before a reset or a tombstone without a version, no value remains.
    first_arrival = f"max(if({RESETS_VERSION} OR {is_burial}, {ARRIVAL}, -1)) OVER (PARTITION BY {key})"
    order = ", ".join(f"{quote_name(name)} NULLS FIRST" for name in (*table.version, ARRIVAL))
    replacements = []
    for column in table.columns:
        if column.name not in (*table.primary_key, *table.version, table.deleted):
            name = quote_name(column.name)
            decides = f"{ARRIVAL} >= __first_arrival AND ({is_deletion} OR {_is_stated(column)})"
            # An empty list is a deletion. The record then keeps its own value, which is the default.
            newest = f"last_value(if({decides}, if({is_deletion}, [], [{name}]), NULL) IGNORE NULLS) OVER versions"
            replacements.append(f"if(len({newest}) > 0, ({newest})[1], {name}) AS {name}")
    if not replacements:
        return f"FROM {log}"
    return (
        f"FROM (FROM {log} SELECT *, {first_arrival} AS __first_arrival) SELECT * REPLACE ({', '.join(replacements)}) "
        f"WINDOW versions AS (PARTITION BY {key} ORDER BY {order})"
    )


def _is_stated(column: SqlColumn, qualifier: str = "") -> str:
    unstated = qualifier + UNSTATED
    is_listed = f"list_has_any(string_split({unstated}, ','), [{', '.join(map(quote_text, column.names))}])"
    is_implied = f"{unstated} = {quote_text(ALL_NULLS)} AND {qualifier}{quote_name(column.name)} IS NULL"
    return f"({is_listed} OR {is_implied}) IS NOT true"
