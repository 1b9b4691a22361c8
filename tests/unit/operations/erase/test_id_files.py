"""A file of ids is read as people save it, and many ids take one pass."""

import gzip
import io
import json
import re

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.errors import FluvialError
from fluvial.operations.erase import Erasure, ErasureError
from fluvial.operations.erase.id_files import read_id_file
from fluvial.operations.erase.run import MAX_STORED_IDS
from fluvial.operations.erase.topics import Subject
from fluvial.producers.files.events import MAX_EVENT_BYTES
from fluvial.settings import Settings
from fluvial.stream_apps.views.messages import marks
from fluvial.stream_apps.views.messages.marks import ErasureMark
from support.built_in_topics import built_in_catalog


def as_parquet(columns):
    stream = io.BytesIO()
    pq.write_table(pa.table(columns), stream)
    return stream.getvalue()


def read(tmp_path, content):
    path = tmp_path / "ids.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_id_file(path, "user_id")


@pytest.mark.parametrize(
    "content",
    [
        "007\nzoë",
        "\ufeffuser_id\r\n007\r\n\r\nzoë\r\n",
        "User ID\r007\rzoë\r".encode("utf-16"),
        '\nid\n 007 \n"zoë"\n007\n',
        "007,\nzoë\u200b,\n,\n",
        "user_id\n007\n\ufeffuser_id\nzoë\n",
        'closed;user_id;reason\n1,5;007;"moved;\nabroad"\n2,5;"zoë"\n;;\n',
        "id\tuser_id\n1\t007\n2\tzoë\n",
        '{"user_id": "007", "closed": true}\n{"user_id": "zoë"}\n',
        '[{"userId": "007"}, {"userId": "zoë"}]',
        '[\n  "007",\n  "zoë"\n]',
        gzip.compress("007\nzoë\n".encode()),
        gzip.compress('{"id": "007"}\n{"id": "zoë"}\n'.encode()),
        as_parquet({"day": [1, 2], "user_id": ["007", "zoë"]}),
    ],
)
def test_ids_are_read_however_the_file_was_saved(tmp_path, content):
    assert list(read(tmp_path, content).lines) == ["007", "zoë"]


def test_long_numbers_in_json_keep_their_digits(tmp_path):
    numbers = [7, 2**53 + 1, 2**64 - 1]
    content = "".join(f'{{"user_id": {number}}}\n' for number in numbers)
    assert list(read(tmp_path, content).lines) == list(map(str, numbers))


def test_quoted_id_may_have_delimiters(tmp_path):
    assert list(read(tmp_path, '"Doe, Jo"\nauth0|17\n').lines) == ["Doe, Jo", "auth0|17"]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("ok\nsecret,2026\n", "line 2: it has several columns"),
        ("name;day\nsecret;2026\n", "line 1: it has several columns"),
        ("user_id\nsecret,other\n", "line 2: it has more columns"),
        ("secret\nuser_id\nother\n", "line 2: this is a header"),
        ("user_id,name\n,secret\n", "line 2: it has no id"),
        ('ok\n"secret\nother\n', "line 2: the quotes"),
        ('"secret\nother"\n', "line 1: a quote is not closed"),
        ("secret\n1.23457E+17\n", "line 2: a spreadsheet has rounded"),
        ("secreté\n".encode("cp1252"), "neither UTF-8"),
        (b"PK\3\4secret", "ids.csv"),
        ('{"name": "secret", "day": 1}\n', "has no column user_id"),
        ('{"user_id": "ok"}\n{"name": "secret"}\n', "line 2: it has no id"),
        ('{"user_id": "ok"}\n{"user_id": "secret\n{"user_id": "ok"}\n', "line 2: it is damaged"),
        ('{"user_id": ["secret"]}\n', "line 1: it is damaged, or its user_id is no text"),
        (as_parquet({"user_id": [1e18]}), "no text or exact integer"),
        (gzip.compress(b"ok\nsecret\n")[:-4], "damaged"),
        ("['secret']\n", "line 1: it looks like markup"),
        ("<ids>\n<id>secret</id>\n</ids>\n", "line 1: it looks like markup"),
        ("- secret\n", "line 1: it looks like markup"),
        ("user_id=secret\n", "line 1: it looks like markup"),
        ("user_id\n\n", "has no ids"),
    ],
)
def test_ambiguous_file_is_refused_without_showing_an_id(tmp_path, content, problem):
    with pytest.raises(FluvialError, match=re.escape(problem)) as raised:
        read(tmp_path, content)
    assert "secret" not in f"{raised.value.message} {raised.value.hint}"


def test_ids_must_fit_the_type_of_their_column(tmp_path):
    file = read(tmp_path, "0\n007\n17.0\n")
    file.require_types(["VARCHAR", "BIGINT"])
    with pytest.raises(ErasureError, match="line 3: the id is not a value of the type BIGINT"):
        file.require_types(["BIGINT"])


def test_most_ids_fit_into_one_record_and_more_are_refused():
    ids = [f"s{number}" for number in range(MAX_STORED_IDS)]
    assert len(ErasureMark.of("sensor_id", ids).to_json()) < MAX_EVENT_BYTES
    with pytest.raises(ErasureError, match="at most 20,000 ids"):
        Erasure(Settings(), built_in_catalog(), "sensor_id", [*ids, "one more"])


def test_mark_with_many_ids_hashes_few_other_values(monkeypatch):
    values = pa.array([f"u{number}" for number in range(50_000)])
    mark = ErasureMark.from_json(ErasureMark.of("user_id", values[:1_000].to_pylist()).to_json())
    hashed = []
    hash_id = marks.hash_id
    monkeypatch.setattr(marks, "hash_id", lambda salt, text: hashed.append(text) or hash_id(salt, text))

    assert mark.matches(values).nonzero()[0].tolist() == list(range(1_000))
    assert len(hashed) < 3_000

    # So a worker reads it that knows only 256 buckets.
    fields = json.loads(mark.to_json())
    del fields["bucket_count"]
    narrow_mark = ErasureMark.from_json(json.dumps(fields).encode())
    assert narrow_mark == mark
    assert narrow_mark.matches(values).nonzero()[0].tolist() == list(range(1_000))


@given(st.sets(st.text("aB1_ .", min_size=1, max_size=3), min_size=1), st.text("aAbB1_ .", max_size=8))
def test_any_of_many_ids_is_found_as_a_whole_word(ids, text):
    pattern = rf"(?<![^\W_])({'|'.join(map(re.escape, ids))})(?![^\W_])"
    assert Subject("who", frozenset(ids)).is_named_in(text) == bool(re.search(pattern, text, re.IGNORECASE))


def test_number_among_other_ids_counts_only_in_its_own_field():
    subject = Subject("who", frozenset({"17", "ada"}))
    assert subject.owns_row(b'{"who": "bob", "note": "for ada"}')
    assert not subject.owns_row(b'{"who": "bob", "cents": 17}')
