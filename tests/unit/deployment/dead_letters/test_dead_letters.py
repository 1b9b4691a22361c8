"""Dead letters: filters, states, summaries, and what a redrive sends. Pure functions."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.records import RowError
from fluvial.base.formats.record_batches import all_headers
from fluvial.base.transport.dead_letters import MAX_PAYLOAD_BYTES, dead_letters
from fluvial.deployment.dead_letters.letters import (
    BATCH_BYTES,
    TOO_LARGE_TO_KEEP,
    DeadLetterError,
    DeadLetterFilter,
    DeadLetterSummary,
    Deduplicator,
    RecordId,
    Resolution,
    StoredDeadLetter,
    TopicConfig,
    in_batches,
    parse_at,
    parse_resolution,
    provenance,
    record_of_key,
    records_of,
    resolution_key,
    resolution_value,
    state_of,
)
from fluvial.deployment.dead_letters.redrive import RedriveOutcome, RedriveRules, limit_rate, sendable

HOUR = 3_600_000
NOW = 1_760_000_000_000


def letter(offset: int = 7, topic: str = "iot.readings", **changes: object) -> StoredDeadLetter:
    fields: dict = {
        "record": RecordId(topic, 1, offset, NOW + offset),
        "key": b"sensor-1",
        "payload": b"payload",
        "headers": (("gateway", b"g1"),),
        "stage": "decode",
        "error_type": "UnknownSchema",
        "error_message": f"cannot decode {topic}[1]@{offset}: unknown schema id 99; kept in {topic}.dead-letter",
        "rejected_ms": NOW + HOUR,
    }
    return StoredDeadLetter(**(fields | changes))


def redriven(times: int) -> StoredDeadLetter:
    headers = (("fluvial-redriven-from", b"iot.readings[1]@3"), ("fluvial-redriven-times", str(times).encode()))
    return letter(headers=headers)


def test_cause_is_the_message_without_record_and_topic() -> None:
    assert letter().cause == "unknown schema id 99"
    assert letter(error_message="something else").cause == "something else"


def test_state_follows_from_resolution_and_attempts() -> None:
    assert state_of(letter(), {}) == "open"
    assert state_of(letter(), {letter().record: Resolution("redriven", NOW)}) == "redriven"
    assert state_of(redriven(1), {}) == "failed again"
    assert state_of(redriven(1), {letter().record: Resolution("discarded", NOW)}) == "discarded"


@pytest.mark.parametrize("text", [b"", b"x", b"-1", b"1" * 30, None])
def test_invalid_attempts_header_counts_as_zero(text: bytes | None) -> None:
    assert letter(headers=(("fluvial-redriven-times", text),)).attempts == 0


def test_same_offset_in_recreated_topic_is_a_different_record() -> None:
    first, second = letter(), letter(record=RecordId("iot.readings", 1, 7, NOW + HOUR))
    assert state_of(second, {first.record: Resolution("redriven", NOW)}) == "open"


@pytest.mark.parametrize(
    ("wanted", "takes"),
    [
        (DeadLetterFilter(), True),
        (DeadLetterFilter(partitions=frozenset({1, 2})), True),
        (DeadLetterFilter(partitions=frozenset({0})), False),
        (DeadLetterFilter(at=frozenset({(1, 7)})), True),
        (DeadLetterFilter(at=frozenset({(1, 8)})), False),
        (DeadLetterFilter(stages=frozenset({"decode"})), True),
        (DeadLetterFilter(stages=frozenset({"write"})), False),
        (DeadLetterFilter(errors=("unknownschema",)), True),
        (DeadLetterFilter(errors=("nothing", "ID 99")), True),
        (DeadLetterFilter(errors=("nothing",)), False),
        (DeadLetterFilter(since=NOW + 7), True),
        (DeadLetterFilter(since=NOW + 8), False),
        (DeadLetterFilter(until=NOW + 8), True),
        (DeadLetterFilter(until=NOW + 7), False),
        (DeadLetterFilter(states=frozenset({"open"})), True),
        (DeadLetterFilter(states=frozenset({"redriven"})), False),
        (DeadLetterFilter(stages=frozenset({"decode"}), partitions=frozenset({0})), False),
    ],
)
def test_filter_requires_all_conditions(wanted: DeadLetterFilter, takes: bool) -> None:
    assert wanted.matches(letter(), "open") is takes


def test_states_alone_select_everything() -> None:
    assert DeadLetterFilter(states=frozenset({"open"})).everything
    assert not DeadLetterFilter(stages=frozenset({"decode"})).everything


def test_repeated_dead_letter_counts_once() -> None:
    distinct = Deduplicator()
    assert [distinct(x) for x in (letter(1), letter(2), letter(1))] == [True, True, False]
    assert distinct.repeats == 1


@given(st.permutations(range(40)), st.integers(0, 50))
def test_summary_counts_all_and_keeps_the_newest(order: list[int], keep: int) -> None:
    summary = DeadLetterSummary(keep)
    for offset in order:
        summary.add(letter(offset, stage="decode" if offset % 2 else "validate"), "open")
    assert [x.record.offset for x, _ in summary.newest] == sorted(order)[40 - min(keep, 40) :]
    groups = {g.stage: (g.records, g.first - NOW, g.last - NOW, g.partitions) for g in summary.groups.values()}
    assert groups == {"decode": (20, 1, 39, {1: 20}), "validate": (20, 0, 38, {1: 20})}


@given(
    st.from_regex(r"[a-zA-Z0-9._-]{1,60}", fullmatch=True), st.integers(0, 2**31), st.integers(0, 2**62), st.integers()
)
def test_resolution_round_trip(topic: str, partition: int, offset: int, timestamp: int) -> None:
    place = RecordId(topic, partition, offset, timestamp)
    resolution = Resolution("discarded", NOW, 'because of "ä"', 3)
    assert record_of_key(resolution_key(place)) == place
    assert parse_resolution(resolution_value(resolution)) == resolution


@pytest.mark.parametrize("value", [None, b"", b"{}", b"[]", b"null", b'{"state": "redriven"}'])
def test_invalid_resolution_is_none(value: bytes | None) -> None:
    assert parse_resolution(value) is None
    assert record_of_key(b"no place") is None


def test_redriven_record_has_provenance_headers() -> None:
    headers = provenance(letter(), NOW + 5)
    assert headers == (
        ("gateway", b"g1"),
        ("fluvial-redriven-from", b"iot.readings[1]@7"),
        ("fluvial-redriven-times", b"1"),
        ("fluvial-redriven-at", str(NOW + 5).encode()),
        ("fluvial-redriven-timestamp", str(NOW + 7).encode()),
    )
    again = dict(provenance(letter(offset=90, headers=headers), NOW + 9))
    assert again["fluvial-redriven-from"] == b"iot.readings[1]@7"
    assert again["fluvial-redriven-times"] == b"2"
    assert again["fluvial-redriven-timestamp"] == str(NOW + 7).encode()


def test_letters_with_max_attempts_are_skipped() -> None:
    outcome = RedriveOutcome()
    batches = list(sendable([letter(), redriven(1), redriven(2)], RedriveRules(2, None), outcome, 10))
    assert [[x.attempts for x in b] for b in batches] == [[0, 1]]
    assert outcome.exhausted == 1


def test_letter_without_payload_is_never_sent() -> None:
    outcome = RedriveOutcome()
    assert list(sendable([letter(payload=None, left_out=5_000_000)], RedriveRules(1, None), outcome, 10)) == []
    assert list(outcome.failing.values()) == [(1, TOO_LARGE_TO_KEEP)]


def test_batches_have_one_topic_and_limited_size() -> None:
    letters = [letter(i, topic) for topic in ("a", "b") for i in range(5)]
    assert [len(b) for b in in_batches(letters, 3)] == [3, 2, 3, 2]
    large = [letter(i, payload=bytes(BATCH_BYTES // 2)) for i in range(5)]
    assert [len(b) for b in in_batches(large, 100)] == [2, 2, 1]


def test_rate_limit_covers_all_batches() -> None:
    now = [0.0]
    batches = limit_rate([[letter()] * 5] * 4, 10.0, lambda: now[0], lambda s: now.__setitem__(0, now[0] + s))
    assert [(now[0], len(batch)) for batch in batches] == [(0.0, 5), (0.5, 5), (1.0, 5), (1.5, 5)]


@pytest.mark.parametrize(
    ("facts", "original", "expected"),
    [
        (TopicConfig(1, log_append_time=False, retention_ms=HOUR), NOW - 1, NOW - 1),
        (TopicConfig(1, log_append_time=False, retention_ms=None), NOW - 90 * HOUR, NOW - 90 * HOUR),
        (TopicConfig(1, log_append_time=False, retention_ms=HOUR), NOW - HOUR - 1, NOW),
        (TopicConfig(1, log_append_time=True, retention_ms=HOUR), NOW - 1, NOW),
        (TopicConfig(1, log_append_time=False, retention_ms=None), -1, NOW),
    ],
)
def test_timestamp_is_kept_unless_topic_or_retention_prevents_it(
    facts: TopicConfig, original: int, expected: int
) -> None:
    assert facts.timestamp(original, NOW) == expected


@pytest.mark.parametrize(("text", "place"), [("1:7268", (1, 7268)), ("0@3", (0, 3))])
def test_record_is_parsed_from_partition_and_offset(text: str, place: tuple[int, int]) -> None:
    assert parse_at(text) == place


@pytest.mark.parametrize("text", ["", "7268", "a:b", "1:-1", "1:2:3"])
def test_invalid_record_text_is_rejected(text: str) -> None:
    with pytest.raises(DeadLetterError, match="invalid record"):
        parse_at(text)


def test_record_and_dead_letter_round_trip() -> None:
    letters = [letter(1), letter(2, key=None, payload=None, headers=()), letter(3, headers=(("a", None), ("ä", b"")))]
    records = records_of(letters, [x.record.timestamp for x in letters])
    assert [all_headers(records, i) for i in range(3)] == [list(x.headers) for x in letters]
    made = dead_letters(records, [RowError(i, "write", "E", "why") for i in range(3)])
    assert [(d.key, d.fields["payload"], d.fields["timestamp"]) for d in made] == [
        (x.key, x.payload, x.record.timestamp) for x in letters
    ]
    assert made[0].fields["error_message"] == "cannot write iot.readings[1]@1: why; kept in iot.readings.dead-letter"


@pytest.mark.parametrize(
    ("changes", "kept", "left_out"),
    [
        ({"payload": bytes(MAX_PAYLOAD_BYTES // 2)}, (True, True, True), 0),
        ({"payload": bytes(MAX_PAYLOAD_BYTES)}, (False, True, True), MAX_PAYLOAD_BYTES),
        ({"key": bytes(MAX_PAYLOAD_BYTES)}, (True, True, False), 2 * MAX_PAYLOAD_BYTES),
        ({"headers": (("h", bytes(MAX_PAYLOAD_BYTES)),)}, (True, False, True), MAX_PAYLOAD_BYTES + 1),
    ],
)
def test_parts_that_are_too_large_are_omitted(changes: dict, kept: tuple[bool, bool, bool], left_out: int) -> None:
    one = letter(**changes)
    [made] = dead_letters(records_of([one], [NOW]), [RowError(0, "decode", "E", "why")])
    f = made.fields
    assert (f["payload"] is not None, bool(f["headers"]), f["key"] is not None) == kept
    assert f["payload_left_out"] == left_out
