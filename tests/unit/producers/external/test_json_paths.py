"""The compiled scanner finds what Python's parser finds, in valid and in damaged JSON."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.producers.external import json_format
from fluvial.producers.external.cells import Cells, cells_of_documents
from fluvial.producers.external.json_format import JsonFormat, JsonScanner
from support.external import source_records

PATHS = ("a", "b", "a.b", "a.0", "a.1.b", "b.a.b", "é", "0")
NAMES = st.sampled_from(["a", "b", "a.b", "0", "é", "other"])
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters(), max_size=5)
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner), max_leaves=8)


@st.composite
def record_values(draw: st.DrawFn) -> bytes | None:
    document = draw(st.dictionaries(NAMES, VALUES))
    text = json.dumps(document, indent=draw(st.sampled_from([None, 1])), ensure_ascii=draw(st.booleans()))
    value = text.encode(errors="surrogatepass")
    at = draw(st.integers(0, len(value)))
    damage = draw(st.sampled_from([b"", b",", b"}", b"]", b'"', b"\\", b"\0", b"1", b" ", b':"a":']))
    return draw(
        st.sampled_from(
            [
                value,
                value,
                b"\0\0\0\0\7" + value,
                value[:at],
                value[:at] + damage + value[at + 1 :],
                value + damage,
                None,
            ]
        )
    )


def described(cells: Cells) -> list[Any]:
    def readable(text: bytes | None) -> str | None:
        """Invalid UTF-8 is rejected later, whatever its bytes."""
        try:
            return text and text.decode()
        except UnicodeDecodeError:
            return "invalid"

    lists = [cells.lists(path) for path in range(len(PATHS))]
    return [cells.shape.tolist(), *((one.offsets.tolist(), list(map(readable, one.items.tolist()))) for one in lists)]


def check(values: list[bytes | None]) -> None:
    records = source_records(values)
    cells, errors = JsonScanner(PATHS).scan(records)
    documents, expected_errors = JsonFormat().decode(records)
    assert errors == expected_errors
    assert described(cells) == described(cells_of_documents(documents, PATHS))


@given(st.lists(record_values(), max_size=20))
def test_the_scanner_agrees_with_python(values: list[bytes | None]) -> None:
    check(values)


def test_unusual_records_agree_with_python() -> None:
    deep = b"[" * 100 + b"]" * 100
    check(
        [
            *(b"", b" ", b"{", b"[]", b"1", b"{}x", b'{"a":1,}', b'{"a":[1,]}', b'{"a":[}', b'{,"a":1}', b'{"a":tru}'),
            *(b'{"a":{"b":1},"a":{}}', b'{"a.b":1,"a":{"b":2}}', b'{"a":[{"b":1},{"b":2}]}', b'{"a":-0,"b":-0.0}'),
            *(
                b'\xef\xbb\xbf{"a":1}',
                b'{"a":NaN}',
                b'{"a":"\\ud83d"}',
                b'{"a":"\xff"}',
                b'{"a":"x\ny"}',
                b'{"\\u0061":1}',
            ),
            *(b'{"other":%s,"a":1}' % deep, b'{"a":%s}' % (b"[" * 100_000), b'{"a":%s}' % (b"9" * 5_000)),
        ]
    )


def test_usual_records_need_no_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(json_format, "_parse_all")
    document = {"other": [{"x": [True, None]}, {}], "a": {"b": 1.50}, "b": ["é\n", False]}
    values = [json.dumps(document, indent=2).encode(), b"\0\0\0\0\1" + json.dumps(document).encode(), None]
    cells, errors = JsonScanner(PATHS[:3]).scan(source_records(values))
    assert errors == []
    assert cells.scalars(2).tolist() == [b"1.5", b"1.5", None]
    assert cells.lists(1).items.tolist() == ["é\n".encode(), b"false"] * 2
