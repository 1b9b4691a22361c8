"""Records of Debezium: recorded ones with PostgreSQL's own results, and written ones."""

import gzip
import json
from collections import Counter
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

from fluvial.testing import ExternalRecord

DATA = Path(__file__).parents[1] / "data"
SOURCE = "shop.public.orders"
SHOP_SQL = (DATA / "debezium" / "shop.sql").read_text()
_PARSERS = {"due": date.fromisoformat, "ordered": datetime.fromisoformat, "packed": datetime.fromisoformat}


def read_recording() -> list[ExternalRecord]:
    with gzip.open(DATA / "debezium" / "records.ndjson.gz") as lines:
        return [ExternalRecord(**json.loads(line)) for line in lines]


def read_postgresql_results() -> list[dict[str, Any]]:
    def parse_times(row: dict) -> dict:
        return row | {name: parse(row[name]) for name, parse in _PARSERS.items() if name in row}

    lines = (DATA / "debezium" / "postgresql.ndjson").read_text().splitlines()
    return [json.loads(line, parse_float=Decimal, object_hook=parse_times) for line in lines]


def without_schema(record: ExternalRecord) -> ExternalRecord:
    return ExternalRecord(record.value and record.value["payload"], record.key and record.key["payload"])


def change_event(operation: str, row: dict | None, lsn: int, **source: Any) -> dict[str, Any]:
    """Return a change in PostgreSQL, whose clock shows the position."""
    images = {"before": row, "after": None} if operation == "d" else {"before": None, "after": row}
    return {"op": operation, **images, "source": {"connector": "postgresql", "lsn": lsn, "ts_ms": lsn} | source}


def count_rows(rows: list[dict]) -> Counter:
    """Return rows in a form in which their order does not matter."""
    return Counter(frozenset(row.items()) for row in rows)
