"""The shortcut for NDJSON gives the same records and reasons as Python's parser, or leaves the body to it."""

import json
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas, read_datum
from fluvial.producers.convert.json_values import parse_json_lines
from fluvial.producers.event_topics import EventField
from fluvial.producers.gateway.bodies import parse_body
from fluvial.producers.gateway.ingest import SMALL_BATCH_EVENTS
from fluvial.producers.gateway.validation import EventValidator, ValidatedBatch
from support.gateway_ingest import NOW_MS, POSTS, event_validator, reading

SCHEMA = {
    "type": "record",
    "name": "Everything",
    "fields": [
        {"name": "id", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "seen", "type": ["null", {"type": "long", "logicalType": "timestamp-micros"}], "default": None},
        {"name": "site", "type": "string", "default": "hall"},
        {"name": "state", "type": ["null", {"type": "enum", "name": "State", "symbols": ["on", "off"]}]},
        {"name": "value", "type": "double", "default": 1.5},
        {"name": "ratio", "type": ["null", "float"]},
        {"name": "count", "type": ["null", "long"]},
        {"name": "level", "type": "int", "default": 3},
        {"name": "is_open", "type": ["null", "boolean"]},
        {"name": "hashtags", "type": {"type": "array", "items": "string"}},
        {"name": "samples", "type": {"type": "array", "items": "double"}},
    ],
}
EVERYTHING = EventValidator(
    "everything",
    SCHEMA,
    key="id",
    event_time="event_time",
    not_empty=frozenset({"id"}),
    encoder=Encoder(SCHEMA, 1),
    decoder=Decoder(SCHEMA, StaticSchemas({1: SCHEMA})),
    max_ahead_ms=300_000,
)
READINGS = event_validator()
VALIDATORS = (EVERYTHING, READINGS, event_validator(POSTS))

# JSON that the shortcut reads. Some of these values are invalid for their fields.
TEXTS = [
    *('"a1"', '"a2"', '"b"', '"on"', '""', '" "', '"null"', '"°C 🌡"', '"\x7f\u2028\ufeff"', '"#Rain"', '"{[,:]}"'),
    *(r'"a\"\\\/\b\f\n\r\t"', r'"\u0061\u0000\u007f\u0080\u07FF\u0800\uffff"', r'"\ud800\udc00\uDBFF\uDFFFx"'),
]
INTEGERS = ["0", "-0", "1", "-1", "2147483648", "9007199254740993", str(2**63 - 1), str(1 - 2**63)]
NUMBERS = [
    *INTEGERS,
    *("-0.0", "-0e0", "0.1", "1E+2", "1e-2", "0.14285714285714285", "5e-324", "2.2250738585072011e-308", "3.5e38"),
    *("1.7976931348623157e308", "9007199254740993.0000000001", str(2**63), str(2**64 + 1), "9" * 100),
]
EPOCHS = [
    str(n) for n in (NOW_MS, NOW_MS // 1000, NOW_MS * 1000, NOW_MS * 10**6, NOW_MS + 10**6, 0, -1, 20240101, 2**62)
]
TIME_TEXTS = [
    f'"{text}"'
    for text in (
        *("2026-01-01T00:00:00Z", "2026-01-01 00:00:00.123456+02:00", "2026-01-01T00:00:00", "2026-01-01", ""),
        *(
            "2026-02-30T00:00:00Z",
            "1970-01-01T00:00:05Z",
            "9999-01-01T00:00:00Z",
            "01/02/2026",
            f" {NOW_MS}.5",
            "20240101",
        ),
    )
]
# JSON that the shortcut may leave to Python, and texts that are not JSON.
ODD_VALUES = [
    *(
        "true",
        "false",
        "{}",
        '{"a":1}',
        "[[]]",
        "[null]",
        '["a",1]',
        "[1,]",
        "[,1]",
        "[1 2]",
        "[1}",
        "[",
        "nul",
        "nulll",
    ),
    *("NaN", "Infinity", "-Infinity", "1e999", "-1e999", "1e-999", "1e99999999999999999999", "9" * 400, "9" * 5000),
    *(
        "01",
        "-01",
        "-",
        "+1",
        "1.",
        ".5",
        "1e",
        "1e+",
        "0x10",
        "1_0",
        "١",
        "1.0",
        f"{NOW_MS}.0",
        "'a'",
        '"a',
        "",
        '"a"b',
    ),
    *(
        r'"\ud800"',
        r'"\udc00\ud800"',
        r'"\ud800\u0061"',
        r'"\ud800\n"',
        r'"\u12"',
        r'"\u00g0"',
        r'"\x41"',
        '"\\',
        '"\t"',
    ),
    *TEXTS[:2],
    *NUMBERS,
    *(str(-(2**63)), str(-(2**63) - 1), str(2**64 + NOW_MS), "1" + "0" * 19),
    EPOCHS[0],
    TIME_TEXTS[0],
    '["a"]',
    "[1]",
]
ODD_LINES = ["{}", "[]", "1", "null", "\ufeff", "\f", "\v", "\xa0", '{"other":1}', "{", "}", ",", "//", "\r", "\0"]
ODD_BYTES = b'{}[]",:\\\n\r\0 0-.eu\x80\xc3\xed\xff'


def spaces(rng: random.Random) -> str:
    return rng.choice(("", "", "", " ", "\t", " \r "))


def usual_value(rng: random.Random, kind: str) -> str:
    if kind in ("texts", "numbers"):
        items = [spaces(rng) + usual_value(rng, kind[:-1]) + spaces(rng) for _ in range(rng.randrange(4))]
        return f"[{','.join(items) or spaces(rng)}]"
    if kind == "number" and rng.random() < 0.5:
        return f"{rng.uniform(-10, 10):.{rng.randrange(25)}f}e{rng.randrange(-320, 300)}"
    choices = {"text": TEXTS, "integer": INTEGERS, "number": NUMBERS, "time": rng.choice((EPOCHS, TIME_TEXTS))}[kind]
    return rng.choice(choices[:4] if rng.random() < 0.7 else choices)


def field_value(rng: random.Random, field: EventField) -> str:
    if field.symbols:
        return json.dumps(rng.choice(field.symbols))
    value = "null" if rng.random() < 0.05 else usual_value(rng, field.kind)
    return "1" if field.kind == "integer" and value != "null" and not field.low <= int(value) <= field.high else value


def usual_members(rng: random.Random, validator: EventValidator) -> list[tuple[str, str]]:
    """Return the names and values of an event. Some are missing, repeated, null or in another order."""
    fields = [field for field in validator.fields for _ in range(rng.choices((0, 1, 2), (1, 12, 1))[0])]
    if rng.random() < 0.3:
        rng.shuffle(fields)
    return [
        (
            f"\\u{ord(field.name[0]):04x}{field.name[1:]}" if rng.random() < 0.05 else field.name,
            field_value(rng, field),
        )
        for field in fields or validator.fields
    ]


def line_of(rng: random.Random, members: list[tuple[str, str]]) -> str:
    pairs = (f'{spaces(rng)}"{name}"{spaces(rng)}:{spaces(rng)}{value}{spaces(rng)}' for name, value in members)
    return f"{spaces(rng)}{{{','.join(pairs)}}}{spaces(rng)}"


def usual_body(rng: random.Random, validator: EventValidator) -> bytes:
    lines = [
        spaces(rng) if rng.random() < 0.1 else line_of(rng, usual_members(rng, validator))
        for _ in range(rng.randrange(1, 30))
    ]
    return (rng.choice(("\n", "\r\n")).join(lines) + rng.choice(("", "\n"))).encode()


def outcome(batch: ValidatedBatch) -> tuple[Any, ...]:
    return batch.topic, batch.keys.tolist(), batch.values.tolist(), batch.rejected


def check_shortcut(validator: EventValidator, body: bytes, prefix: str = "") -> ValidatedBatch | None:
    """Return the result of the shortcut, which must be None or that of Python's parser."""
    batch = validator.from_json_lines(body, NOW_MS, prefix=prefix)
    if batch is not None:
        assert outcome(batch) == outcome(validator.from_objects(parse_json_lines(body), NOW_MS, prefix=prefix)), body
    return batch


@given(st.integers(0, 2**32), st.sampled_from(("", "a")))
def test_usual_bodies_take_the_shortcut_and_give_the_same_result(seed: int, prefix: str) -> None:
    rng = random.Random(seed)
    for validator in VALIDATORS:
        assert check_shortcut(validator, usual_body(rng, validator), prefix) is not None


@pytest.mark.parametrize("validator", VALIDATORS)
def test_the_generated_bodies_have_valid_and_invalid_events(validator: EventValidator) -> None:
    batches = [
        validator.from_objects(parse_json_lines(usual_body(random.Random(n), validator)), NOW_MS) for n in range(10)
    ]
    assert sum(batch.accepted for batch in batches) >= 5
    assert len({rejected.reason for batch in batches for rejected in batch.rejected}) >= 5


@given(st.integers(0, 2**32))
def test_damaged_bodies_give_the_same_result(seed: int) -> None:
    rng = random.Random(seed)
    validator = rng.choice(VALIDATORS)
    intact = usual_body(rng, validator)
    for _ in range(5):
        at = rng.randrange(len(intact) + 1)
        inserted = bytes(rng.choices(ODD_BYTES, k=rng.randrange(2)))
        check_shortcut(validator, intact[:at] + inserted + intact[at + rng.randrange(2) :])
        check_shortcut(validator, intact[:at])


@pytest.mark.parametrize("name", ["id", "event_time", "state", "value", "count", "is_open", "hashtags", "samples"])
def test_odd_values_give_the_same_result(name: str) -> None:
    valid = f'"id":"a","event_time":{NOW_MS},"value":0.5,"count":1,"is_open":1,"hashtags":["a"],"samples":[0.5]'
    for value in ODD_VALUES:
        odd = f'"{name}":{value}'
        for body in (f"{{{valid},{odd}}}", f"{{{odd},{valid}}}", f"{{{valid}}}\n{{{valid},{odd}}}"):
            check_shortcut(EVERYTHING, body.encode())
    assert check_shortcut(EVERYTHING, f"{{{valid}}}".encode()).accepted == 1


@pytest.mark.parametrize("name", ["event_time", "seen"])
def test_times_give_the_same_result_among_others_of_their_type(name: str) -> None:
    epochs = [*EPOCHS, *INTEGERS, *(str(sign * 2 * 10**power + 1) for power in range(19) for sign in (1, -1))]
    for times in (epochs, TIME_TEXTS):
        body = "".join(f'{{"id":"a","event_time":{NOW_MS},"{name}":{time}}}\n' for time in times)
        assert check_shortcut(EVERYTHING, body.encode()) is not None


@pytest.mark.parametrize("odd", ODD_LINES)
def test_odd_lines_give_the_same_result_in_a_request(odd: str) -> None:
    line = json.dumps(reading())
    others = f"{line}\n" * SMALL_BATCH_EVENTS
    for text in (f"{odd}{others}", f"{others}{odd}", f"{line}{odd}\n{others}", f"{line}{odd}{others}"):
        _, check = parse_body(text.encode(), "application/x-ndjson")
        assert outcome(check(READINGS, NOW_MS, "")) == outcome(
            READINGS.from_objects(parse_json_lines(text.encode()), NOW_MS)
        )


def test_a_usual_batch_is_not_parsed_by_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("fluvial.producers.gateway.bodies.parse_json_lines")
    body = "".join(json.dumps(reading(sensor_id=f"s{i}")) + "\n" for i in range(SMALL_BATCH_EVENTS)).encode()
    events, check = parse_body(body, "application/x-ndjson")
    assert (events, check(READINGS, NOW_MS, "s1").accepted) == (SMALL_BATCH_EVENTS, 11)


SCRIPT = """
import random
from numba.core.dispatcher import Dispatcher
from test_json_lines import NOW_MS, VALIDATORS, parse_json_lines, usual_body

def refuse(self, *arguments):
    raise SystemExit(f"{self.__name__} is compiled for {arguments}")

for validator in VALIDATORS:
    validator.warm_up()
Dispatcher.compile = refuse
for seed in range(20):
    for validator in VALIDATORS:
        body = usual_body(random.Random(seed), validator)
        validator.from_objects(parse_json_lines(body), NOW_MS)
        validator.from_framed(validator.from_json_lines(body, NOW_MS).values, NOW_MS)
"""


@pytest.mark.extended
def test_nothing_is_compiled_after_the_warm_up() -> None:
    folder = Path(__file__).parent
    script = f"import sys; sys.path += {[str(folder), str(folder.parents[2])]}{SCRIPT}"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=600)
    assert (result.returncode, result.stderr) == (0, "")


def test_a_boolean_field_takes_true_and_false():
    event = {"id": "a", "event_time": NOW_MS, "hashtags": [], "samples": []}
    events = [event | {"is_open": value} for value in (True, False, 1, None)] + [event | {"is_open": 2}]
    batch = EVERYTHING.from_objects(events, NOW_MS)
    assert [read_datum(value, SCHEMA)["is_open"] for value in batch.values.tolist()] == [True, False, True, None]
