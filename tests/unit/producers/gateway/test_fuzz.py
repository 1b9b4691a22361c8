"""All decoders of the gateway with random input: no crash, limited memory, a reason (`make fuzz` runs longer)."""

import json
import re
import tracemalloc
from itertools import product
from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.producers.gateway.bodies import parse_body
from support.gateway_decoders import DECODERS, VALIDATORS, seeds
from support.gateway_ingest import NOW_MS

pytestmark = pytest.mark.slow

texts = st.text(max_size=8) | st.sampled_from(["s1", "t", "2026-03-01T12:00:00Z", "\x00", "𝔘" * 3])
numbers = st.integers() | st.floats() | st.sampled_from([2**63, -(2**63) - 1, 10**400, 1e308, -0.0, NOW_MS, 2**28])
names = texts | st.sampled_from(
    ["sensor_id", "metric", "event_time", "value", "n", "bn", "t", "bt", "v", "bv", "bu", "u", "vb", "data", "id", "events", "x_"]
)  # fmt: skip
trees = st.recursive(
    st.none() | st.booleans() | numbers | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(names, inner, max_size=5),
    max_leaves=20,
)  # fmt: skip
keys = names | st.integers(-7, 9)
packs = st.lists(
    st.dictionaries(keys, st.recursive(numbers | texts | st.binary(max_size=5), st.lists, max_leaves=4), max_size=5),
    max_size=5,
)


@st.composite
def damaged(draw: Any, seed: bytes) -> bytes:
    """A valid input with some bytes changed, removed, repeated or inserted."""
    data = bytearray(seed)
    for _ in range(draw(st.integers(1, 4))):
        a, b = sorted((draw(st.integers(0, len(data))), draw(st.integers(0, len(data)))))
        match draw(st.integers(0, 3)):
            case 0 if a < len(data):
                data[a] ^= draw(st.integers(1, 255))
            case 1:
                del data[a : a + draw(st.integers(1, 9))]
            case 2:
                data[a:a] = data[a:b]
            case _:
                data[a:a] = draw(st.binary(min_size=1, max_size=6))
    return bytes(data)


@pytest.mark.parametrize("kind", sorted(DECODERS))
def test_damaged_input_is_handled(kind: str) -> None:
    seed = seeds()[kind]
    DECODERS[kind](seed)

    @given(damaged(seed))
    def check(data: bytes) -> None:
        DECODERS[kind](data)

    check()


@given(st.sampled_from([k for k in sorted(DECODERS) if "json" in k or k == "mqtt"]), trees)
def test_any_json_is_handled(kind: str, tree: Any) -> None:
    DECODERS[kind](json.dumps(tree).encode())


@pytest.mark.extended
@pytest.mark.parametrize("kind", [kind for kind in sorted(DECODERS) if "json" in kind or kind == "mqtt"])
@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_any_value_may_be_nested_deeply(kind: str, opening: bytes, closing: bytes) -> None:
    """Python parses far deeper JSON than its functions can recurse."""
    seed = seeds()[kind]
    places = [(0, len(seed)), *(value.span(1) for value in re.finditer(rb': ?("[^"]*"|[\d.]+)', seed))]
    assert len(places) > 1
    for (begin, end), depth in product(places, (2_000, 20_000)):
        DECODERS[kind](seed[:begin] + depth * opening + b"1" + depth * closing + seed[end:])


@given(packs)
def test_any_cbor_is_handled(pack: Any) -> None:
    DECODERS["application/senml+cbor"](cbor2.dumps(pack))


@pytest.mark.parametrize(
    "data",
    [
        b"\x81" * 100_000, b"\x9b\x00\x00\x00\x00\xff\xff\xff\xff", b"\xa1\x9b\x00\x00\x00\x00\x10\x00\x00\x00",
        b"\x5b\x00\x00\x00\x00\xff\xff\xff\xff", bytes.fromhex("d81c81d81d00"), bytes.fromhex("c5821a3b9aca0001"),
        b"\x81\xa2\x00\x61a\x02" + bytes.fromhex("c4821a3b9aca0001"), b"\x80\x80",
        b"\x81\xa2\x00\x61a\x02" + bytes.fromhex("c2581f") + b"\xff" * 31,
    ],
)  # fmt: skip
def test_cbor_with_huge_declared_sizes_needs_little_memory(data: bytes) -> None:
    tracemalloc.start()
    DECODERS["application/senml+cbor"](data)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 4 << 20


@pytest.mark.parametrize("name", ["bn", "bu", "bv"])
def test_senml_base_values_are_not_multiplied(name: str) -> None:
    pack = [{"bn": "s:", name: "x" * 200_000}, *({"n": "a", "v": 1} for _ in range(5_000))]
    tracemalloc.start()
    _, check = parse_body(json.dumps(pack).encode(), "application/senml+json")
    assert check(VALIDATORS[0], NOW_MS, "").accepted == 0
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 32 << 20


def test_avro_with_huge_declared_sizes_needs_little_memory() -> None:
    head = b"\0\0\0\0\1"
    for data in (head + b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01", head + b"\xfe\xff\xff\xff\x0f" + b"x" * 20, head):
        tracemalloc.start()
        DECODERS["application/avro"](data)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < 4 << 20
