"""Hashtags have the same form, whether they come from a file, a feed or the gateway."""

import csv
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.columns import string_lists
from fluvial.producers.convert.hashtags import normalise_hashtags, with_normal_hashtags
from fluvial.producers.event_topics import event_fields
from fluvial.producers.feeds.messages import parse_mastodon
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.validation import EventValidator
from support.importing import POST, built, events, values
from support.table_producers import convert_values

TAGS = ["#rain", "@friend@other.example", " Rain ", "＃cafe\u0301", "", "#a #b", "C#"]
NORMAL = ["rain", "café", "a", "b", "C#"]
FIELDS = {"post_id": "1", "author_id": "a", "network": "n", "event_time": "2024-05-01T10:00:00Z", "text": "x"}
NOW_MS = 1_800_000_000_000


def test_file_has_normal_hashtags(tmp_path: Path) -> None:
    (tmp_path / "f.ndjson").write_text(json.dumps({**FIELDS, "hashtags": TAGS}))
    assert events(built(tmp_path / "f.ndjson", ImportRequest(), POST))[0]["hashtags"] == NORMAL


def test_feed_has_normal_hashtags() -> None:
    status = {"id": 1, "account": {"acct": "a"}, "created_at": "", "content": "", "tags": [{"name": t} for t in TAGS]}
    assert parse_mastodon("update", status, None, "host").fields["hashtags"] == NORMAL


def test_gateway_publishes_normal_hashtags_from_json_and_avro() -> None:
    schema = load_schema(POST)

    class Schemas:
        def by_id(self, schema_id: object) -> object:
            return schema

    encoder = Encoder(schema, 1)
    validator = EventValidator(
        "t",
        schema,
        key="author_id",
        event_time="event_time",
        not_empty=frozenset(),
        encoder=encoder,
        decoder=Decoder(schema, Schemas()),
        max_ahead_ms=0,
    )

    def encode(tags: list[str]):  # type: ignore[no-untyped-def]
        post = {**FIELDS, "hashtags": tags}
        return encoder.encode(
            {f.name: convert_values([post.get(f.name)], f, InvalidRows(1)) for f in event_fields(schema)}
        )

    expected = encode(NORMAL).bytes_at(0)
    assert validator.from_objects([{**FIELDS, "hashtags": TAGS}], NOW_MS).values.bytes_at(0) == expected
    assert validator.from_framed(encode(TAGS), NOW_MS).values.bytes_at(0) == expected


@given(st.lists(st.lists(st.text("aAé\u0301#＃@ ,\u00a0\t", max_size=4), max_size=3), min_size=1, max_size=3))
def test_columns_are_normalised_like_single_posts(posts: list[list[str]]) -> None:
    normal = [normalise_hashtags(tags) for tags in posts]
    assert values(with_normal_hashtags({"hashtags": string_lists(posts)})["hashtags"]) == normal
    assert [normalise_hashtags(tags) for tags in normal] == normal


@pytest.mark.parametrize(
    ("column", "text", "expected"),
    [
        ("hashtags", "['health', 'study']", ["health", "study"]),
        ("hashtags", '["health", "st\\u00fcdy"]', ["health", "stüdy"]),
        ("hashtags", "['health' 'study']", ["health", "study"]),
        ("hashtags", "[{'text': 'health', 'indices': [1, 2]}]", ["health"]),
        ("hashtags", "{health,study}", ["health", "study"]),
        ("hashtags", "health study", ["health", "study"]),
        ("hashtags", "[]", []),
        ("tags", "public health|study", ["public health", "study"]),
        ("topics", "#health, #study", ["health", "study"]),
        ("page", "Paris, Texas", ["Paris, Texas"]),
        ("page", "[citation needed]", ["[citation needed]"]),
    ],
)
def test_list_in_a_cell_of_a_table_is_read(tmp_path: Path, column: str, text: str, expected: list[str]) -> None:
    with (tmp_path / "f.csv").open("w", newline="") as file:
        csv.writer(file).writerows([[*FIELDS, column], [*FIELDS.values(), text]])
    (post,) = events(built(tmp_path / "f.csv", ImportRequest(columns={"hashtags": column}), POST))
    assert post["hashtags"] == expected
