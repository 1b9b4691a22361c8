"""Erasing an id: its records are found by key, ignored from then on, and pseudonyms count as the same id."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import Declaration
from fluvial.base.formats.columnar.columns import longs, spans_from_strings, string_lists
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.record_batches import parse, readable, walk
from fluvial.base.transport.erased import _packed, _unpacked, without_erased
from fluvial.errors import SettingsError
from fluvial.operations.erase import ErasureError
from fluvial.operations.erase.archives import find_missing_archives, list_archives
from fluvial.operations.erase.id_fields import require_id_field
from fluvial.operations.erase.remaining import deletion_date
from fluvial.operations.erase.topics import has_id, rows_with_key, searched_topics
from fluvial.producers.convert.privacy import pseudonym_keys, stored_ids
from fluvial.settings import GatewaySettings, KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.built_in_topics import SQL, built_in_catalog
from support.record_batches import Rec, build


@given(keys=st.lists(st.text("ab1", max_size=3) | st.none(), max_size=30), wanted=st.sets(st.text("ab1", max_size=3)))
def test_records_are_found_by_their_whole_key(keys: list[str | None], wanted: set[str]) -> None:
    rows = rows_with_key(
        spans_from_strings([k if k is None else k.encode() for k in keys]), [w.encode() for w in wanted]
    )
    assert rows.tolist() == [i for i, key in enumerate(keys) if key in wanted]


@given(st.sets(st.integers(0, 2**44)))
def test_offsets_are_stored_exactly(offsets: set[int]) -> None:
    given = np.array(sorted(offsets), np.int64)
    assert _unpacked(_packed(given)).tolist() == given.tolist()


def test_erased_records_are_left_out_and_offsets_stay() -> None:
    raw = build([Rec(i, 1_000 + i, b"k%d" % i, b"v%d" % i) for i in range(5)], base_offset=10)
    headers = walk(raw)
    records = parse("posts", 3, 10, raw, headers, np.flatnonzero(readable(headers, [])), 15)
    left = without_erased(records, {("posts", 3): np.array([11, 14, 99]), ("posts", 2): np.array([10])})
    assert left.offset.tolist() == [10, 12, 13]
    assert [left.value.bytes_at(i) for i in range(3)] == [b"v0", b"v2", b"v3"]
    assert left.next_offset == records.next_offset


def test_authors_are_found_by_their_original_id_with_all_pseudonym_keys(tmp_path: Path) -> None:
    gateway = GatewaySettings(pseudonym_keys=tmp_path / "keys")
    with pytest.raises(SettingsError, match="pseudonyms of author_id are unknown"):
        stored_ids(gateway, "author_id", "ada")
    assert not (tmp_path / "keys").exists()
    assert stored_ids(gateway, "sensor_id", "s1") == ("s1",)
    pseudonym_keys(tmp_path / "keys")
    with (tmp_path / "keys").open("a") as file:
        file.write(f"next {'0' * 64}\n")
    expected = [key.pseudonym(b"ada").decode() for key in pseudonym_keys(tmp_path / "keys")]
    assert stored_ids(gateway, "author_id", "ada") == ("ada", *expected)
    assert len(expected) == 2


def test_unknown_field_is_reported_with_the_known_ones() -> None:
    with pytest.raises(ErasureError, match="no table has the column town") as e:
        require_id_field(built_in_catalog(), "town")
    assert {"author_id,", "sensor_id,"} <= set(e.value.hint.split())


def test_topics_with_the_field_are_searched_under_their_full_names() -> None:
    catalog = Catalog([Declaration.from_sql(SQL)], KafkaSettings(topic_prefix="x-"))
    names = {topic.name for topic in searched_topics(catalog, "author_id")}
    assert names >= {"x-social.posts", "x-social.deletions", "x-social.posts.dead-letter"}
    assert names.isdisjoint({"x-iot.readings", "x-fluvial.sensor_ids", "x-fluvial.post_ids"})


def test_ids_are_found_in_integers_and_lists() -> None:
    assert has_id(longs([17, 170, -17]), [b"17", b"ada", b"9" * 30]).tolist() == [True, False, False]
    lists = string_lists([[], ["bob", "ada"], [], ["adam"], ["ada"]])
    assert has_id(lists, [b"ada"]).tolist() == [False, True, False, False, True]


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"retention.ms": str(DAY_MS), "segment.ms": str(2 * DAY_MS), "cleanup.policy": "delete"}, "1970-01-04"),
        ({"retention.ms": str(DAY_MS)}, "1970-01-09"),
        ({"retention.ms": "-1"}, "indefinitely"),
        ({"retention.ms": str(2**62)}, "indefinitely"),
        ({"retention.ms": str(DAY_MS), "cleanup.policy": "compact"}, "indefinitely"),
    ],
)
def test_date_of_the_deletion_follows_from_the_topic(config: dict[str, str], expected: str) -> None:
    assert deletion_date(config, 0).startswith(expected)


def test_every_archive_of_the_settings_is_erased_once_or_reported_as_missing(tmp_path):
    names = [
        (section, name)
        for section, values in Settings().model_dump().items()
        for name in values
        if name.endswith("archive")
    ]
    settings = Settings(**{section: {name: str(tmp_path / section)} for section, name in names})
    (tmp_path / "sql").mkdir()

    archives = list_archives(settings, [f"{tmp_path}/sql/../sql"])

    assert sorted(archives) == sorted(tmp_path / section for section, _ in names)
    missing = [remaining.place for remaining in find_missing_archives(archives)]
    assert missing == [str(tmp_path / "cassandra"), str(tmp_path / "worker")]
