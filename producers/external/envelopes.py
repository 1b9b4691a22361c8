"""Recognises the envelopes of change data capture: the fields around a database's row that describe its change. Pure.

Maxwell and Canal put the row into ``data``, beside its table and operation. A flattened record of Debezium is the row itself,
with added fields such as ``__op`` and ``__deleted``. The copier and `fluvial infer` use this to find the row and its operation.
"""

from dataclasses import dataclass
from typing import Any

from fluvial.producers.external.json_schemas import PAYLOAD, is_envelope, without_envelope

# The field that Debezium adds to the record key when it routes several tables into one topic.
TABLE_IDENTIFIER = "__dbz__physicalTableIdentifier"
DELETING_OPERATIONS = ("d", "delete")
WRITING_OPERATIONS = ("c", "r", "u", "i", "create", "read", "insert", "update", "upsert", "bootstrap-insert")
_NOTICES = (
    "bootstrap-start",
    "bootstrap-complete",
    "table-create",
    "table-alter",
    "create",
    "alter",
    "cindex",
    "dindex",
)


@dataclass(frozen=True, slots=True)
class Envelope:
    """What a record says about the change of a database's row.

    Attributes:
        prefix: what the paths of the row's columns begin with.
        table: the name of the row's table; empty if it is unknown.
        is_flattened: whether it is a flattened record of Debezium, whose times and decimals have Debezium's encodings.
        is_notice: whether it changes no row.
    """

    prefix: str
    table: str
    is_deletion: bool
    is_flattened: bool = False
    is_notice: bool = False


def read_envelope(record: dict[str, Any]) -> Envelope | None:
    """Return the envelope of a record; None if it has none that is known."""
    content = without_envelope(record)
    if not isinstance(content, dict):
        return None
    prefix = f"{PAYLOAD}." if is_envelope(record) else ""
    if "__op" in content or isinstance(content.get("__deleted"), str):
        is_deletion = content.get("__op") == "d" or content.get("__deleted") in ("true", True)
        table = content.get("__table") or content.get("__source_table") or ""
        return Envelope(prefix, str(table), is_deletion, is_flattened=True)
    if not content.keys() >= {"database", "table", "type"} or not content.keys() & {"data", "sql"}:
        return None
    operation = str(content["type"]).lower()
    table = f"{content['database']}.{content['table']}"
    is_notice = operation in _NOTICES and not content.get("data")
    return Envelope(f"{prefix}data.", table, operation in DELETING_OPERATIONS, is_notice=is_notice)
