"""Dead letters of a worker with a real Kafka."""

import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.base.transport.erased import store_erased
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import KafkaSettings
from support.deployment import Deployment, isolated_pipeline, reading
from support.messages import read_to_end

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MINUTE = 60_000
BASE = 1_700_000_000_000 // MINUTE * MINUTE


def decoded_values(isolated: Deployment, topic: str, schema: str) -> list[dict]:
    """Return the decoded values of a topic."""
    found = [m.value() for m in read_to_end(isolated.settings.kafka, topic, 1)]
    return [read_datum(v, load_schema(schema)) for v in found if v is not None]


def test_bad_records_are_published_with_their_reasons(kafka: KafkaSettings, tmp_path: Path) -> None:
    good = reading("a", BASE, 1.0, 1)
    now_ms = time.time_ns() // 1_000_000
    records = [
        ProducerRecord(b"a", good),
        ProducerRecord(b"a", reading("a", BASE + 1_000, 2.0, 2)),
        ProducerRecord(b"a", reading("a", BASE + 1_000, 2.0, 2)),  # a duplicate
        ProducerRecord(b"a", b"garbage", headers=(("gateway", b"g1"),)),
        ProducerRecord(b"a", good[:-3]),  # truncated
        ProducerRecord(b"a", b"\0" + (2_000_000_000).to_bytes(4, "big") + good[5:]),  # an unknown schema
        ProducerRecord(b"a", None),  # null, and no mark
        ProducerRecord(b"a", reading("a", now_ms + 3_600_000, 9.0, 4)),  # an hour ahead
        ProducerRecord(b"a", reading("a", BASE + 10 * MINUTE, 5.0, 5)),
        ProducerRecord(b"a", reading("a", BASE + 3_000, 7.0, 6)),  # late, which counts like any other
    ]
    with isolated_pipeline(kafka, tmp_path) as isolated:
        isolated.publish(records)
        ledger = isolated.process()
        dead = decoded_values(isolated, f"{isolated.topic}.dead-letter", "fluvial.DeadLetter")
        results = list(read_to_end(isolated.settings.kafka, isolated.minute.result_topic, 1))
        schema = isolated.catalog.schema_of(isolated.minute.result_topic)
        rows = [read_datum(m.value(), schema) for m in results]
    assert ledger.adds_up
    assert (ledger.records - ledger.marks, ledger.aggregated, ledger.duplicates, ledger.dead_lettered) == (10, 4, 1, 5)
    assert [(d["offset"], d["stage"], d["payload"]) for d in dead] == [
        (offset, "decode" if offset < 6 else "validate", records[offset].value) for offset in range(3, 8)
    ]
    assert dead[0]["headers"] == [{"name": "gateway", "value": b"g1"}]
    assert all(f"{isolated.topic}[0]@{d['offset']}" in d["error_message"] for d in dead)
    assert max((row["count"], row["sum"]) for row in rows if row["count"]) == (3, 10.0)


def test_reprocessing_ignores_records_that_were_erased_before(kafka: KafkaSettings, tmp_path: Path) -> None:
    with isolated_pipeline(kafka, tmp_path) as isolated:
        isolated.publish(
            [ProducerRecord(s, reading(s.decode(), BASE, 1.0, n)) for n, s in enumerate((b"a", b"b", b"a"))]
        )
        store_erased(isolated.settings.kafka, {(isolated.topic, 0): np.array([1])}, generation=0)
        worker = isolated.settings.worker.model_copy(update={"generation": 1})
        ledger = replace(isolated, settings=isolated.settings.model_copy(update={"worker": worker})).process()
    assert (ledger.records - ledger.marks, ledger.aggregated) == (2, 2)
