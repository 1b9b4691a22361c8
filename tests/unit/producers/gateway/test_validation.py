"""Validation of events: each is checked on its own, and invalid ones are rejected with a reason."""

import io
from typing import Any

import fastavro
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Doubles, Spans
from fluvial.producers.convert.written_values import EpochMs
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.senml import parse_senml
from fluvial.producers.gateway.sparkplug import SparkplugDecoder
from fluvial.producers.gateway.validation import SAMPLE_MS, SAMPLES, ValidatedBatch, frame_events
from fluvial.schemas import sparkplug_pb2
from support.gateway_ingest import NOW_MS, POSTS, event_validator, reading
from support.table_producers import convert_values

SCHEMA = fastavro.parse_schema(load_schema("fluvial.iot.SensorReading"))
READINGS = event_validator()
TIMES = ("2026-03-01T12:00:00Z", "2026-03-01T12:00:00")

scalars = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**70), 2**70), st.floats(), st.text(max_size=5), st.just([]), st.just({})
)
values = st.fixed_dictionaries(
    {},
    optional={
        "sensor_id": st.one_of(st.text(max_size=3), scalars), "site": scalars, "metric": st.one_of(st.just("t"), scalars),
        "event_time": st.one_of(st.integers(0, NOW_MS), st.sampled_from(TIMES), scalars), "unit": scalars, "x": scalars,
        "value": st.one_of(st.floats(-10, 10), scalars), "sequence": st.one_of(st.integers(0, 9), scalars),
    },
)  # fmt: skip


def decoded(checked: ValidatedBatch) -> list[dict[str, Any]]:
    out = []
    for i in range(checked.accepted):
        value = checked.values.bytes_at(i)
        assert value is not None
        assert value[:5] == b"\0\0\0\0\1"
        event = fastavro.schemaless_reader(io.BytesIO(value[5:]), SCHEMA, None)
        assert isinstance(event, dict)
        event["event_time"] = round(event["event_time"].timestamp() * 1000)
        out.append(event)
    return out


def test_valid_reading_is_encoded_unchanged() -> None:
    checked = READINGS.from_objects(
        [reading(unit="C", sequence=7), reading(event_time="2026-03-01T12:00:00.250+01:00")], NOW_MS
    )
    assert checked.rejected == ()
    first, second = decoded(checked)
    assert first == {
        "sensor_id": "s1", "site": "", "metric": "t", "event_time": NOW_MS, "value": 21.5, "unit": "C", "sequence": 7,
    }  # fmt: skip
    assert second["event_time"] == 1772362800250
    assert checked.keys.bytes_at(0) == b"s1"


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"sensor_id": None}, "sensor_id: missing"),
        ({"sensor_id": ""}, "sensor_id: empty"),
        ({"sensor_id": [5]}, "sensor_id: not a text"),
        ({"metric": ""}, "metric: empty"),
        ({"sensor_id": "é" * 15_001}, "sensor_id: more than 30,000 bytes"),
        ({"value": None}, "value: missing"),
        ({"value": "21,5 °C"}, 'value: not a finite number: "21,5 °C"'),
        ({"value": {}}, "value: not a number"),
        ({"value": float("inf")}, "value: not a finite number"),
        ({"value": 10**400}, 'value: not a finite number: "10000000000000000000…"'),
        ({"event_time": None}, "event_time: missing"),
        ({"event_time": "2026-03-01T12:00:00"}, "event_time: a time without a zone"),
        ({"event_time": "yesterday"}, "event_time: not an ISO 8601 time or an epoch number"),
        ({"event_time": NOW_MS + 300_001}, "event_time: more than 300 s ahead of the gateway's clock"),
        ({"event_time": EpochMs(-(2**62))}, "event_time: not an ISO 8601 time or an epoch number"),
        ({"sequence": 1.5}, "sequence: not a 64-bit integer"),
        ({"sequence": 2**63}, "sequence: not a 64-bit integer"),
        ({"colour": "red"}, "unknown field colour"),
    ],
)
def test_invalid_events_have_a_reason(changed: dict[str, Any], reason: str) -> None:
    checked = READINGS.from_objects([reading(), reading(**changed), reading()], NOW_MS)
    assert [(r.index, r.reason) for r in checked.rejected] == [(1, reason)]
    assert checked.accepted == 2


@pytest.mark.parametrize("number", [NOW_MS // 1_000, NOW_MS, NOW_MS * 1_000, NOW_MS * 10**6, str(NOW_MS // 1_000)])
def test_unit_of_an_epoch_number_is_detected(number: int | str) -> None:
    checked = READINGS.from_objects([reading(event_time=number)], NOW_MS)
    assert [e["event_time"] for e in decoded(checked)] == [NOW_MS]


@pytest.mark.parametrize(
    ("number", "meaning"),
    [
        (20240101, "20240101 could be a date without separators or an epoch number"),
        ("2018121300", "2018121300 could be a date without separators or an epoch number"),
        (0, "0 is not a plausible time, which lies between 1980 and 2099"),
    ],
)
def test_implausible_epoch_is_rejected(number: int | str, meaning: str) -> None:
    checked = READINGS.from_objects([reading(), reading(event_time=number)], NOW_MS)
    assert [(r.index, r.reason) for r in checked.rejected] == [(1, f"event_time: {meaning}; write times as ISO 8601")]


def test_formats_that_define_the_unit_accept_old_times() -> None:
    senml = parse_senml([{"n": "s1:t", "t": 2**28, "v": 1}], NOW_MS)
    payload = sparkplug_pb2.Payload(metrics=[sparkplug_pb2.Payload.Metric(name="t", timestamp=2**35, double_value=1.0)])
    message = MqttMessage("spBv1.0/g/NDATA/n", payload.SerializeToString(), 0, 0, 1, NOW_MS)
    sparkplug = [event for _, event in SparkplugDecoder().decode(message).events]
    checked = READINGS.from_objects([*senml, reading(event_time=5), *sparkplug, reading(event_time="soon")], NOW_MS)
    assert [e["event_time"] for e in decoded(checked)] == [2**28 * 1_000, 2**35]
    assert [r.index for r in checked.rejected] == [1, 3]


def test_unknown_field_names_are_shortened_and_valid_utf8() -> None:
    bad = [{**reading(), "\ud800": 1}, {**reading(), "x" * 100_000: 1}, {**reading(), **dict.fromkeys("hgfedcba", 1)}]
    assert [r.reason for r in READINGS.from_objects(bad, NOW_MS).rejected] == [
        "unknown field ?", f"unknown field {'x' * 64}", "unknown field a, b, c, d, e and 3 more",
    ]  # fmt: skip


@given(st.lists(st.one_of(values, scalars), max_size=6))
def test_each_event_is_validated_independently(objects: list[Any]) -> None:
    together = READINGS.from_objects(objects, NOW_MS)
    bad = {r.index for r in together.rejected}
    alone = [READINGS.from_objects([o], NOW_MS) for o in objects]
    assert [i in bad for i in range(len(objects))] == [c.accepted == 0 for c in alone]
    assert decoded(together) == [e for c in alone for e in decoded(c)]


def test_avro_is_published_unchanged_and_invalid_events_are_listed() -> None:
    def avro(event: dict[str, Any]) -> bytes:
        out = io.BytesIO()
        fastavro.schemaless_writer(out, SCHEMA, {"unit": None, "sequence": None, "site": "", **event})
        return out.getvalue()

    good = avro(reading())
    batch = [good, good[:-2], b"", avro(reading(value=float("nan"))), good]
    checked = READINGS.from_framed(frame_events(1, batch), NOW_MS)
    assert [r.index for r in checked.rejected] == [1, 2, 3]
    assert checked.values.bytes_at(0) == checked.values.bytes_at(1) == b"\0\0\0\0\1" + good
    assert [checked.keys.bytes_at(i) for i in range(2)] == [b"s1", b"s1"]
    assert READINGS.from_framed(frame_events(9, [good]), NOW_MS).rejected[0].reason.startswith("UnknownSchema")
    assert READINGS.from_framed(spans_from_strings([b"\1junk"]), NOW_MS).accepted == 0


def test_key_with_a_prefix_publishes_only_its_own_sensors() -> None:
    checked = READINGS.from_objects(
        [reading(sensor_id="p7/a"), reading(sensor_id="p8/a"), reading(sensor_id="p")], NOW_MS, prefix="p7/"
    )
    assert [r.index for r in checked.rejected] == [1, 2]
    assert checked.keys.bytes_at(0) == b"p7/a"


def test_event_larger_than_a_record_batch_is_rejected() -> None:
    checked = READINGS.from_objects([reading(), reading(unit="x" * 1_000_000)], NOW_MS)
    assert [(r.index, r.kind) for r in checked.rejected] == [(1, "too-large")]


def test_posts_have_lists_of_texts() -> None:
    post = {"post_id": "1", "author_id": "a", "network": "n", "event_time": NOW_MS, "text": "hi #x", "hashtags": ["x"]}
    checked = event_validator(POSTS).from_objects(
        [post, {**post, "hashtags": ["x", [1]]}, {**post, "hashtags": {}}, {**post, "hashtags": None}], NOW_MS
    )
    assert [(r.index, r.reason) for r in checked.rejected] == [
        (1, "hashtags: not a list of texts"), (2, "hashtags: not a list of texts"),
    ]  # fmt: skip
    assert checked.accepted == 2


def test_integers_and_floats_can_be_mixed_in_a_column() -> None:
    faults = InvalidRows(3)
    column = convert_values([1, 2.5, 2**60 + 1], EventField("value", "number"), faults)
    assert isinstance(column, Doubles)
    assert column.values.tolist() == [1.0, 2.5, float(2**60 + 1)]
    assert faults.good.all()
    texts = convert_values(["a", "\ud800", "b"], EventField("t", "text"), InvalidRows(3))
    assert isinstance(texts, Spans)


def test_true_among_numbers_is_one() -> None:
    faults = InvalidRows(4)
    assert convert_values([1.5, True, 2, [True]], EventField("value", "number"), faults).values[1] == 1
    assert faults.bad_rows().tolist() == [3]
    lists = convert_values([[1.5, True], [2.0]], EventField("numbers", "numbers"), InvalidRows(2))
    assert lists.items.tolist() == [1.5, 1, 2]


def test_time_before_the_year_1_is_rejected() -> None:
    [rejected] = READINGS.from_objects([reading(event_time=EpochMs(-(2**62)))], NOW_MS).rejected
    assert rejected.reason == "event_time: before the year 1"


def test_warm_up_uses_a_valid_event_for_every_topic() -> None:
    for topic in (READINGS, event_validator(POSTS)):
        topic.warm_up()
        sample = {f.name: SAMPLES[f.kind] for f in topic.fields}
        assert topic.from_objects([sample], SAMPLE_MS).accepted == 1
