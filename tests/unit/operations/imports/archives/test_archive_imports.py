"""An import of an archive gives a table the archived rows, or says why it cannot."""

import random
import shutil
from dataclasses import replace
from itertools import chain

import numpy as np
import pytest

from fluvial.base.archive.events import event_row_format
from fluvial.base.archive.microseconds import format_in_microseconds
from fluvial.base.archive.reader import ArchiveError
from fluvial.base.archive.writer import RAW, PartitionWriter
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.base.formats.avro.sql_types import MICROS, TOMBSTONE, TableCheck
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.record_batches import parse, walk
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.base.transport.erased import AnnouncedDeletion, DeletionPlace
from fluvial.deployment.dead_letters.letters import FROM_HEADER
from fluvial.deployment.snapshots.listed_erasures import ListedErasure
from fluvial.operations.imports.archives.finding import find_archive
from fluvial.operations.imports.archives.ordering import TimedRecords, merge_partitions
from fluvial.operations.imports.archives.reading import ArchiveReader, ImportTarget
from fluvial.operations.imports.archives.removals import TopicHistory
from fluvial.stream_apps.declare.sql.definitions import ColumnDefault, SqlColumn
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.messages.deletion_marks import LASTING_HEADER, DeletionMark, describe_types
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from support.object_store import s3_server
from support.record_batches import Rec, build
from support.table_rows import COLUMNS, EVENT_TIME, MOMENT, ROWS, decode, rows_of, table_of, workspace

NOW_MS = 1_800_000_000_000
ID = SqlColumn("id", "VARCHAR", is_nullable=False)
NOTE = SqlColumn("note", "VARCHAR")
NUMBER = SqlColumn("n", "INTEGER")
EVENTS = table_of(ID, NUMBER, key="id", identity=("id",))
CHANGES = table_of(ID, NUMBER, primary_key=("id",))


class FakePlan:
    upstream = None


def encode(table, row, schema_id=1):
    return None, DatumWriter(table_schema(table), schema_id).write(row), ()


def as_entry(mark):
    record = mark.as_record(FakePlan, 0)
    return record.key, record.value, record.headers


def delete(offsets, end_offset, identity=("id",), hashed_columns=None, statement="s"):
    return as_entry(DeletionMark(statement, np.array(offsets), hashed_columns or {}, end_offset, identity, {}, 0, 0))


def write_archive(place, entries, *, partition=0, topic="t", first=0, time_ms=NOW_MS, rows=RAW):
    """Add a file whose records have these keys, values and headers."""
    batch = build([Rec(first + number, time_ms, *entry) for number, entry in enumerate(entries)])
    records = parse(topic, partition, first, batch, walk(batch), np.arange(1), first + len(entries))
    writer = PartitionWriter(place, topic, partition, rows=rows)
    writer.begin(first)
    writer.write(records, np.ones(len(entries), np.bool_))
    return writer.finish_file()


class Import:
    """The rows that an import publishes. ``writers`` are the tables with the schema ids 1, 2, …."""

    def __init__(self, place, table, *writers, **history):
        schemas = StaticSchemas({number: table_schema(one) for number, one in enumerate(writers or [table], start=1)})
        destination = ImportTarget(table, 1, max_ahead_ms=1_000)
        self.reader = ArchiveReader(find_archive([str(place)], "t"), TopicHistory(**history), destination, schemas)
        self.survey = self.reader.survey()
        self.rejected = []
        batches = list(self.reader.read(self.rejected.extend))
        self.keys = [key for batch in batches for key in batch.keys.tolist()]
        events = decode(table, [value for batch in batches for value in batch.values.tolist()])
        assert events.ok.all()
        self.rows = rows_of(table, events)
        self.deletions = events.longs(TOMBSTONE).values.tolist() if table.primary_key else []

    def values(self, name):
        return [row[name] for row in self.rows]


@pytest.mark.parametrize("name", ["t", "other"])
@pytest.mark.parametrize("rows", [RAW, format_in_microseconds(RAW)], ids=["ms", "us"])
def test_values_of_every_type_come_back_unchanged(tmp_path, name, rows):
    table = table_of(EVENT_TIME, NOTE, *COLUMNS, time="moment")
    written = [{"moment": MOMENT, "note": note, **row} for note, row in zip(["NA", "", None], ROWS, strict=True)]
    entries = [encode(table, row | {MICROS: MOMENT.microsecond % 1_000}) for row in written]
    write_archive(tmp_path, entries, rows=rows)
    assert Import(tmp_path, replace(table, name=name), table).rows == written


def test_columns_may_have_been_renamed_added_widened_and_dropped(tmp_path):
    former = table_of(ID, NUMBER, NOTE)
    added = SqlColumn("added", "INTEGER", default=ColumnDefault("7", 7))
    table = table_of(ID, SqlColumn("m", "BIGINT", old_names=("n",)), added)
    entries = [encode(former, {"id": "a", "n": 1, "note": "x"}), encode(table, {"id": "b", "m": 2, "added": None}, 2)]
    write_archive(tmp_path, entries)
    imported = Import(tmp_path, table, former, table)
    assert imported.rows == [{"id": "a", "m": 1, "added": 7}, {"id": "b", "m": 2, "added": None}]
    assert imported.reader.schemas.dropped_columns == {"note"}


@pytest.mark.parametrize("column", COLUMNS[-3:], ids=lambda column: column.type)
def test_column_has_no_values_of_a_dropped_one_with_its_name(tmp_path, column):
    table = table_of(ID, column)
    value = ROWS[0][column.name]
    write_archive(tmp_path, [encode(table, {"id": "a", column.name: value})] * 2)
    edit = RecordedEdit([1], {}, {}, [column.name], 1)
    assert Import(tmp_path, table, edits=[edit]).values(column.name) == [None, value]


def test_changes_keep_their_order_across_partitions_and_their_deletions(tmp_path):
    write_archive(tmp_path, [encode(CHANGES, {"id": "a", "n": 1}), (b"a", None, ())], partition=1)
    write_archive(tmp_path, [encode(CHANGES, {"id": "a", "n": 2})], partition=0, time_ms=NOW_MS + 1)
    imported = Import(tmp_path, CHANGES)
    assert (imported.values("n"), imported.deletions, imported.keys) == ([1, None, 2], [0, 1, 0], [b"a"] * 3)


def test_version_that_a_new_check_refuses_does_not_bring_back_the_one_before(tmp_path):
    checked = replace(CHANGES, checks=(TableCheck("n > 0", ("n",)),))
    once_valid = encode(CHANGES, {"id": "a", "n": -1})
    never_valid = encode(checked, {"id": "b", "n": -1}, 2)
    write_archive(tmp_path, [once_valid, never_valid])
    imported = Import(tmp_path, checked, CHANGES, checked)
    assert (imported.values("id"), imported.deletions, len(imported.rejected)) == (["a"], [1], 2)


@pytest.mark.parametrize("seed", range(5))
def test_events_equal_those_that_random_deletions_and_erasures_have_left(tmp_path, seed):
    rng = random.Random(seed)
    stored, entries, first = {}, [], 0
    for offset in range(200):
        key = rng.choice("abcdefgh")
        action = rng.random()
        if action < 0.1 and key in stored:
            entries.append(delete([stored.pop(key)], offset, statement=str(offset)))
        elif action < 0.13:
            stored.pop(key, None)
            entries.append(as_entry(ErasureMark.of("id", [key])))
        else:
            stored.setdefault(key, offset)
            entries.append(encode(EVENTS, {"id": key, "n": offset}))
        if rng.random() < 0.1 or offset == 199:
            write_archive(tmp_path, entries, first=first)
            entries, first = [], offset + 1
    first_events = {row["id"]: row["n"] for row in reversed(Import(tmp_path, EVENTS).rows)}
    assert first_events == stored


def test_deletion_by_values_applies_and_undone_or_renumbered_ones_do_not(tmp_path):
    entries = [encode(EVENTS, {"id": key, "n": 1}) for key in "abc"]
    schema = workspace().schema_of(["id"], describe_types(EVENTS))
    hashes = fingerprint_rows(events_to_arrow(EVENTS, decode(EVENTS, [entries[0][1]]), np.arange(1), schema), ["id"])
    entries.append(delete(hashes, 3, hashed_columns={"id": "VARCHAR"}))
    entries.append(delete([1], 3, statement="undone"))
    entries.append(delete([2], 1_003, statement="renumbered"))
    write_archive(tmp_path, entries)
    imported = Import(tmp_path, EVENTS, undone_statements=["undone"])
    assert imported.values("id") == ["b", "c"]
    assert imported.reader.removals.unusable_statements == {"renumbered"}


@pytest.mark.parametrize("is_deployed", [False, True])
def test_lasting_mark_deletes_the_earlier_events_of_all_partitions(tmp_path, is_deployed):
    entries = [encode(EVENTS, {"id": key, "n": number}) for number, key in enumerate("aba")]
    schema = workspace().schema_of(["id"], describe_types(EVENTS))
    hashes = fingerprint_rows(events_to_arrow(EVENTS, decode(EVENTS, [entries[0][1]]), np.arange(1), schema), ["id"])
    mark = DeletionMark("s", hashes, {"id": "VARCHAR"}, 1 << 62, ("id",), {}, 0, 0).as_record(
        FakePlan, 0, LASTING_HEADER
    )
    write_archive(tmp_path, [(mark.key, mark.value, mark.headers)])
    write_archive(tmp_path, entries[:2], partition=1)
    write_archive(tmp_path, entries[2:], partition=1, first=2, time_ms=NOW_MS + (not is_deployed))
    deletion = AnnouncedDeletion("s", "t", 1, NOW_MS, DeletionPlace("", (0, 1), (0, 2), (1, 2)))

    imported = Import(tmp_path, EVENTS, deletions=[deletion] * is_deployed)

    assert imported.values("n") == [1, 2]
    assert imported.reader.removals.applied_statements == {"s"}


def test_erasure_after_the_end_of_the_archive_applies_to_earlier_records(tmp_path):
    write_archive(tmp_path, [encode(EVENTS, {"id": key, "n": 1}) for key in "ab"])
    write_archive(tmp_path, [encode(EVENTS, {"id": "a", "n": 2})], first=2, time_ms=NOW_MS + 1)
    erasure = ListedErasure(ErasureMark.of("renamed", ["a"]), ["renamed", "id"], NOW_MS)
    assert Import(tmp_path, EVENTS, erasures=[erasure]).rows == [{"id": "b", "n": 1}, {"id": "a", "n": 2}]


def test_erased_version_does_not_bring_back_the_one_before(tmp_path):
    table = table_of(ID, replace(NOTE, is_nullable=False), NUMBER, primary_key=("id",))
    versions = [encode(table, {"id": "a", "note": owner, "n": 1}) for owner in ("bob", "ada")]
    write_archive(tmp_path, [*versions, as_entry(ErasureMark.of("note", ["ada"]))])
    imported = Import(tmp_path, table)
    assert (imported.values("note"), imported.values("n"), imported.deletions) == (["bob", None], [1, None], [0, 1])


def test_erased_records_and_dead_letters_stay_out(tmp_path):
    table = table_of(EVENT_TIME, NUMBER, time="moment")
    erased, failed, valid = (encode(table, {"moment": NOW_MS, "n": number}) for number in range(3))
    redriven = (*failed[:2], ((FROM_HEADER, b"t[0]@1"),))
    too_early = encode(table, {"moment": NOW_MS + 2_000, "n": 3})
    write_archive(tmp_path, [erased, failed, valid, redriven, redriven, (None, b"{}", ()), too_early])
    imported = Import(tmp_path, table, erased={("t", 0): np.array([0])})
    assert imported.values("n") == [2, 1]
    assert [line.raw for line in imported.rejected] == ["t[0]@5", "t[0]@6"]


def test_schema_of_another_table_is_not_taken_for_the_archived_one(tmp_path):
    write_archive(tmp_path, [encode(EVENTS, {"id": "a", "n": 1})])
    survey = Import(tmp_path, EVENTS, replace(EVENTS, name="unrelated")).survey
    assert (survey.valid, survey.invalid) == (0, 1)


def test_changes_are_not_imported_as_events(tmp_path):
    write_archive(tmp_path, [encode(CHANGES, {"id": "a", "n": 1})])
    with pytest.raises(ArchiveError, match="not the primary key"):
        Import(tmp_path, EVENTS, CHANGES)


def test_topic_is_that_of_the_table_or_of_the_folder(tmp_path):
    write_archive(tmp_path, [encode(EVENTS, {"id": "a", "n": 1})], topic="iot.other")
    with pytest.raises(ArchiveError, match=r"no records of t, only of iot\.other.*/topic=iot\.other"):
        find_archive([str(tmp_path)], "t")
    assert find_archive([f"{tmp_path}/topic=iot.other/"], "t").topic == "iot.other"
    with pytest.raises(ArchiveError, match="only a part"):
        find_archive([f"{tmp_path}/topic=iot.other/partition=0"], "t")
    with pytest.raises(ArchiveError, match="together with other files"):
        find_archive([str(tmp_path), "more.csv"], "iot.other")


def test_folders_of_other_programs_are_no_archive(tmp_path):
    (tmp_path / "topic=t/partition=0").mkdir(parents=True)
    (tmp_path / "topic=t/partition=0/part-0.parquet").touch()
    assert find_archive([str(tmp_path), str(tmp_path / "topic=t"), "-"], "t") is None


def test_decoded_rows_are_ordinary_files(tmp_path):
    schema = table_schema(CHANGES)
    write_archive(tmp_path, [(b"a", None, ())], rows=event_row_format(schema, StaticSchemas({1: schema})))
    assert find_archive([str(tmp_path)], "t") is None
    assert find_archive([str(tmp_path)], "other") is None


def test_unfinished_files_are_ignored_and_accepted_gaps_are_listed(tmp_path):
    file = write_archive(tmp_path, [encode(EVENTS, {"id": "a", "n": 1})], first=3)
    write_archive(tmp_path, [encode(EVENTS, {"id": "b", "n": 2})], first=9)
    (file.path.parent / ".unfinished-1").write_bytes(b"PAR1")
    assert Import(tmp_path, EVENTS).values("id") == ["a", "b"]
    assert list(find_archive([str(tmp_path)], "t").list_missing_offsets()) == ["t[0]@0-2", "t[0]@4-8"]


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda path: path.unlink(), "has no file with the offsets 1 to 1"),
        (lambda path: shutil.copy(path, path.parent.parent), "both have the offsets"),
        (lambda path: path.write_bytes(path.read_bytes()[:-1]), "is damaged"),
    ],
)
def test_missing_repeated_or_damaged_file_is_an_error(tmp_path, spoil, message):
    files = [write_archive(tmp_path, [encode(EVENTS, {"id": "a", "n": 1})], first=offset) for offset in range(3)]
    spoil(files[1].path)
    with pytest.raises(ArchiveError, match=message):
        Import(tmp_path, EVENTS)


@pytest.mark.extended
def test_archive_in_an_object_store(monkeypatch):
    with s3_server() as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        url = server.new_folder()
        with pytest.raises(ArchiveError, match="has no files of `fluvial archive`"):
            find_archive([url], "t")
        write_archive(url, [encode(EVENTS, {"id": "a", "n": 1})])
        assert Import(url, EVENTS).rows == Import(f"{url}/topic=t", EVENTS).rows == [{"id": "a", "n": 1}]
        with pytest.raises(ArchiveError, match="only of t"):
            find_archive([url], "other")


@pytest.mark.parametrize("seed", range(5))
def test_partitions_are_merged_by_time_but_keep_their_own_order(seed):
    rng = np.random.default_rng(seed)
    times = [rng.integers(0, 9, 30) + np.arange(30) for _ in range(3)]

    def cut_into_batches(partition):
        names = spans_from_strings([f"{partition} {row}" for row in range(30)])
        records = TimedRecords(names, names, times[partition], {"name": names})
        return map(records.take, np.split(np.arange(30), np.sort(rng.integers(0, 30, 5))))

    merged = merge_partitions(map(cut_into_batches, range(3)))
    places = [tuple(map(int, key.split())) for key in chain.from_iterable(batch.keys.tolist() for batch in merged)]
    assert sorted(places, key=lambda place: place[0]) == [
        (partition, row) for partition in range(3) for row in range(30)
    ]
    arrivals = [times[partition][: row + 1].max() for partition, row in places]
    assert arrivals == sorted(arrivals)
