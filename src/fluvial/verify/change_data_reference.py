"""The current rows of a table with change data, in SQL. It states the rules of docs/change-data.md apart from the workers."""

from fluvial.avro.sql_types import IS_SNAPSHOT, IS_TRUNCATION, SOURCE_MS, SOURCE_POSITION, TOMBSTONE

ARRIVAL = "__arrival"
PARTITION = "__partition"


def select_current_arrivals(log: str, key: str) -> str:
    """Return the query for the `ARRIVAL` of each record that is a current row. ``log`` and the columns ``key`` are quoted."""
    return f"""
        WITH __steps AS (
            SELECT {key}, {PARTITION}, {{
                arrival: {ARRIVAL}, place: {SOURCE_POSITION}, ms: {SOURCE_MS}, is_snapshot: {IS_SNAPSHOT} IS true,
                truncates: {IS_TRUNCATION} IS true, deletes: {TOMBSTONE} IS true, skips_tombstone: false
            }} AS __step FROM {log}
        ), __histories AS (
            FROM __steps WHERE NOT __step.truncates
            UNION ALL BY NAME
            FROM (SELECT DISTINCT {key}, {PARTITION} FROM __steps WHERE NOT __step.truncates)
            JOIN (SELECT {PARTITION}, __step FROM __steps WHERE __step.truncates) USING ({PARTITION})
        ), __outcomes AS (
            SELECT list_reduce(list(__step ORDER BY __step.arrival), lambda __old, __new: CASE
                WHEN __new.deletes AND __new.ms IS NULL AND NOT __new.truncates THEN
                    struct_update(__old, deletes := __old.deletes OR NOT __old.skips_tombstone, skips_tombstone := false)
                WHEN (CASE
                    WHEN __new.place IS NULL OR __old.place IS NULL THEN
                        (__new.truncates OR __old.truncates) AND __new.ms < __old.ms
                    WHEN __new.is_snapshot OR __new.truncates OR NOT __old.is_snapshot THEN
                        __new.place < __old.place AND __new.ms <= __old.ms
                END) IS NOT true THEN __new
                WHEN __new.truncates THEN __old
                ELSE struct_update(__old, skips_tombstone := __new.deletes)
            END) AS outcome FROM __histories GROUP BY {key}, {PARTITION}
        )
        SELECT outcome.arrival FROM __outcomes WHERE NOT outcome.deletes"""  # noqa: S608 -- quoted
