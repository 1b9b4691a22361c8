"""Bad records of result topics become dead letters, unless nearly all are bad."""

from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from cassandra import OperationTimedOut

from fluvial.base.cassandra import CassandraError
from fluvial.base.formats.avro.schema import DatumWriter, load_schema, read_datum
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.transport.dead_letter_limit import DeadLetterLimits
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.registry import Registry
from fluvial.errors import DeadLetterLimitError
from fluvial.services.sink import DeadLetterWriter, build_sink
from fluvial.settings import Settings
from support.running_sink import CATALOG

SCHEMA = load_schema("fluvial.DeadLetter")


def records(n: int) -> RecordColumns:
    # Each record: its value, then an empty header section.
    text = spans_from_strings([f"value-{i}\0" for i in range(n)])
    value = type(text)(text.buffer, text.start, text.length - 1)
    offsets = np.arange(100, 100 + n)
    return RecordColumns("fluvial.t", 3, offsets, offsets, value, value, value.start + value.length, 100 + n)


def errors(*rows: int) -> list[RowError]:
    return [RowError(row, "decode", "Truncated", "the bytes end inside a value") for row in rows]


def test_dead_letter_has_the_unchanged_value_and_the_reason() -> None:
    [letter] = DeadLetterWriter(DatumWriter(SCHEMA, 7), DeadLetterLimits(ratio=0.5, run=10))(records(20), errors(4))
    assert letter.key == b"value-4"
    assert letter.value is not None
    fields = read_datum(letter.value, SCHEMA)
    assert (fields["payload"], fields["topic"], fields["partition"], fields["offset"]) == (
        b"value-4",
        "fluvial.t",
        3,
        104,
    )
    assert "cannot decode fluvial.t[3]@104: the bytes end inside a value" in fields["error_message"]


def test_good_batch_makes_no_dead_letters_and_ends_a_run_of_bad_records() -> None:
    write_dead_letters = DeadLetterWriter(DatumWriter(SCHEMA, 7), DeadLetterLimits(ratio=1.0, run=10))
    for _ in range(3):
        assert len(write_dead_letters(records(6), errors(*range(6)))) == 6
        assert write_dead_letters(records(6), []) == []


def test_long_run_of_bad_records_is_refused() -> None:
    write_dead_letters = DeadLetterWriter(DatumWriter(SCHEMA, 7), DeadLetterLimits(ratio=1.0, run=10))
    write_dead_letters(records(6), errors(*range(6)))
    with pytest.raises(DeadLetterLimitError, match=r"12 bad records in a row, from fluvial.t\[3\]"):
        write_dead_letters(records(6), errors(*range(6)))


def test_sink_reports_a_cassandra_that_is_still_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    closed = []

    def prepares(*_: Any, **__: Any) -> None:
        raise OperationTimedOut

    monkeypatch.setattr("fluvial.services.sink.read_deployment", lambda _: DeploymentRecord())
    monkeypatch.setattr("fluvial.services.sink.read_erased", lambda *_: {})
    monkeypatch.setattr("fluvial.services.sink.read_outdated", lambda *_: OffsetBitmaps())
    monkeypatch.setattr("fluvial.services.sink.connect", lambda *_: "a session")
    monkeypatch.setattr("fluvial.services.sink.close", closed.append)
    monkeypatch.setattr("fluvial.services.sink.WatchedSink", prepares)
    with pytest.raises(CassandraError, match="does not answer the sink: OperationTimedOut"):
        build_sink(Settings(), CATALOG, cast(Registry, SimpleNamespace(schema_id=lambda *_: 1)))
    assert closed == ["a session"]
