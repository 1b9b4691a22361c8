"""Declarations that `fluvial infer` suggests."""

import json
from typing import Any

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.transport.messages import PlainRecord
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.sampling import InferenceError, detect_format
from fluvial.producers.inference.statements import InferredTable
from fluvial.producers.inference.topics.tables import infer_topic_table
from support.external import NOON, NOON_MS, source_records


def suggested(documents: list[dict[str, Any]], key: str = "", timestamp: int = NOON_MS) -> InferredTable:
    """Return the suggestion, after checking that its text declares a table with the same source and fields."""
    records = [
        PlainRecord(i, timestamp, str(document[key]).encode() if key else None, json.dumps(document).encode())
        for i, document in enumerate(documents)
    ]
    suggestion = infer_topic_table("shop-orders.v1", "json", JsonFormat(), [source_records(records)], None)
    [table] = Declaration.from_sql(suggestion.sql).tables
    assert (table.source, table.columns) == (suggestion.table.source, suggestion.table.columns)
    return suggestion


def test_types_key_and_time_follow_from_the_sample() -> None:
    documents = [
        {
            "customerId": 14620.0 if i else None,
            "order": {"number": f"o{i}", "createdAt": NOON_MS + i, "shipped": NOON if i % 2 else None},
            "store": "ab"[i % 2],
            "price": "12.50",
            "amount": 3,
            "items": 2,
            "phone": 1_772_366_400 + i,
            "zip": "01067",
            "gift": False,
            "tags": ["x"] * i,
            "lines": [{"sku": 1}],
            'x"\n': 1,
            "größe": 1.5,
            "key": f"o{i}",
        }
        for i in range(4)
    ]
    suggestion = suggested(documents, "key")
    assert {column.name: column.type for column in suggestion.table.columns} == {
        "customerId": "BIGINT",
        "order_number": "VARCHAR",
        "order_createdAt": TIMESTAMPTZ,
        "order_shipped": TIMESTAMPTZ,
        "store": "VARCHAR",
        "price": "DOUBLE",
        "amount": "DOUBLE",
        "items": "BIGINT",
        "phone": "BIGINT",
        "zip": "VARCHAR",
        "gift": "BOOLEAN",
        "tags": "VARCHAR[]",
        "grosse": "DOUBLE",
        "key": "VARCHAR",
    }
    table = suggestion.table
    assert (table.key, table.time, suggestion.view.groups) == ("order_number", "order_createdAt", ("store",))
    assert "explode='lines'" in suggestion.notes[1]
    assert suggestion.notes[-1] == "all 4 sampled records fit"


def test_guesses_are_named() -> None:
    assert "without a zone" in " ".join(suggested([{"id": 1, "at": "2026-03-01 12:00:00"}]).notes)
    unclear = suggested([{"id": 1, "day": "01/02/2026"}])
    assert unclear.table.source is not None
    assert unclear.table.source.fields == {"event_time": "$timestamp"}
    assert "day-first" in unclear.notes[1]


def test_a_few_broken_records_do_not_decide_a_type() -> None:
    suggestion = suggested([{"at": NOON, "speed": 1.5}] * 99 + [{"at": NOON, "speed": "fast"}])
    assert suggestion.table.columns[1].type == "DOUBLE"
    assert suggestion.notes[-1].startswith("1 of 100 sampled records would become dead letters, such as: field speed")


def test_records_without_any_time_are_refused() -> None:
    with pytest.raises(InferenceError, match="no timestamps"):
        suggested([{"id": 1}], timestamp=-1)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b' {"a": 1}\n', "json"),
        (b'\0\0\0\0\2{"a": 1}', "json"),
        (b"\0\0\0\0\1\2", "avro"),
        (b"\0\0\0\0\2\0", "protobuf"),
    ],
)
def test_the_format_is_detected(value: bytes, expected: str) -> None:
    batches = [source_records([None, b"garbage", value])]
    assert detect_format("t", batches, lambda schema_id: "AVRO" if schema_id == 1 else "PROTOBUF") == expected


@pytest.mark.parametrize(("value", "message"), [(None, "no records with values"), (b"a,b", "neither JSON")])
def test_other_topics_are_refused(value: bytes | None, message: str) -> None:
    with pytest.raises(InferenceError, match=message):
        detect_format("t", [source_records([value])], str)


CHANGE = {"before": None, "after": {"id": 1, "amount": 9.5, "created": NOON}, "op": "c", "source": {"ts_ms": NOON_MS}}


@pytest.mark.parametrize(
    ("document", "kind", "group", "event_time"),
    [
        (CHANGE, "Debezium", "op", "source_ts_ms"),
        ({"schema": {"type": "struct"}, "payload": CHANGE}, "Debezium", "payload_op", "payload_source_ts_ms"),
        ({"id": 1, "amount": 9.5, "at": NOON, "__deleted": "false"}, "flattened", None, "at"),
        ({"database": "a", "table": "b", "type": "insert", "ts": NOON_MS, "data": {"x": 0.5}}, "Maxwell", "type", "ts"),
    ],
)
def test_change_data_gets_a_warning_and_no_sum(
    document: dict[str, Any], kind: str, group: str | None, event_time: str
) -> None:
    suggestion = suggested([document])
    assert "sum(" not in suggestion.sql
    assert kind in suggestion.notes[0]
    assert "sums count a row repeatedly" in suggestion.sql
    assert (suggestion.view.groups, suggestion.table.time) == ((group,) if group else (), event_time)
    assert "schema_type" not in suggestion.sql


def test_tombstones_and_compaction_show_that_records_replace_each_other() -> None:
    order = {"id": 1, "amount": 9.5, "at": NOON}

    def suggest_total(values: list[Any], cleanup_policy: str) -> str | None:
        measure = infer_topic_table(
            "orders", "json", JsonFormat(), [source_records(values)], None, cleanup_policy
        ).view.measure
        return measure and measure.name

    assert suggest_total([order], "delete") == "amount"
    assert suggest_total([order], "compact,delete") is None
    assert suggest_total([order, PlainRecord(1, -1, b"1", None)], "delete") is None


def test_logical_types_decide_the_types_of_fields() -> None:
    types = {"sold": "io.debezium.time.Timestamp", "due": "io.debezium.time.Date", "opens": "io.debezium.time.Time"}
    schema = {"type": "struct", "fields": [{"field": field, "name": name} for field, name in types.items()]}
    suggestion = suggested([{"schema": schema, "payload": {"sold": NOON_MS, "due": 20_514, "opens": 0}}])
    assert [column.type for column in suggestion.table.columns] == [TIMESTAMPTZ, "DATE", "VARCHAR"]
    assert "without a zone" in " ".join(suggestion.notes)


def test_the_unit_of_epoch_numbers_is_declared_for_each_column() -> None:
    assert suggested([{"at": NOON_MS}]).table.source.time_unit == "ms"
    suggestion = suggested([{"at": NOON_MS, "created": NOON_MS // 1_000}])
    assert suggestion.table.source.logical_types == {"at": "ms", "created": "s"}
    assert suggestion.notes[-1] == "all 1 sampled records fit"
