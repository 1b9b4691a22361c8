"""Compares the tables that follow from a recording of `debezium_workload` with those that PostgreSQL had."""

import json
from datetime import UTC, datetime
from decimal import Decimal

from fluvial.base.formats.avro.change_fields import Doubt
from fluvial.testing import ExternalRecord
from support.change_data import without_schema
from support.external_tables import declare_external, follow

TICKETS = """id BIGINT PRIMARY KEY, status TEXT NOT NULL, amount DECIMAL(12, 2), opened TIMESTAMP, valid_to TIMESTAMPTZ,
due DATE, body TEXT NOT NULL, scan BLOB, readers INT[], priority INT"""
SCHEMA_CHANGES = "aliases = {'amount': 'price'}, defaults = {'priority': 3}"
# The table, its columns and options, and the member of each recorded line that has the value.
FORMS = {
    "schemas": ("tickets", TICKETS, f"format = 'debezium', {SCHEMA_CHANGES}", "value"),
    "no schemas": ("tickets", TICKETS, f"format = 'debezium', {SCHEMA_CHANGES}", "value"),
    "flattened": ("tickets", TICKETS, f"format = 'json', {SCHEMA_CHANGES}", "flattened"),
    "partitions": ("trips", "id BIGINT PRIMARY KEY, month INT, km INT", "format = 'debezium'", "value"),
}


def check_phase(recording: dict, phase: dict, form: str) -> None:
    """Assert that a table has PostgreSQL's rows at the end of a phase, without dead letters or needless warnings."""
    name, columns, options, member = FORMS[form]
    lines = [line for line in recording["records"][: phase["records"]] if line["topic"] == f"db.public.{name}"]
    # Flattening drops the tombstones.
    records = [ExternalRecord(line[member], line["key"]) for line in lines if line[member] or member == "value"]
    given = records if form == "schemas" else list(map(without_schema, records))
    outcome = follow(declare_external(columns, options), given, batch_size=50)
    rows = sorted(json.loads(phase[name] or "[]", parse_float=Decimal), key=lambda row: row["id"])
    assert outcome.errors == []
    assert outcome.rows == (list(map(_parse_ticket, rows)) if name == "tickets" else rows)
    # The old slot also has changes that only the snapshot had shown.
    doubts = outcome.doubts.keys() - {Doubt.INFINITE_TIME}  # the workload writes such times
    assert doubts <= ({Doubt.UNCLEAR_ORDER} if phase is recording["phases"][-1] else set())


def _parse_ticket(row: dict) -> dict:
    return {name: row[name] for name in ("id", "status", "body", "readers")} | {
        "amount": row.get("amount", row.get("price")),
        "opened": _parse_time(row["opened"]),
        "valid_to": _parse_time(row["valid_to"]).replace(tzinfo=UTC),
        "due": _parse_time(row["due"]).date(),
        "scan": row["scan"] and bytes.fromhex(row["scan"].removeprefix("\\x")),
        "priority": row.get("priority", 3),
    }


def _parse_time(text: str) -> datetime:
    return {"infinity": datetime.max, "-infinity": datetime.min}.get(text) or datetime.fromisoformat(text)
