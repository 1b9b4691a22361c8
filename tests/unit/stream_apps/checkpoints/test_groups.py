"""Files in groups are kept, moved, listed and removed like single ones."""

import asyncio

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.errors import LostFileError
from fluvial.operations.backups.checking import FileChecker
from fluvial.stream_apps.checkpoints import segments
from fluvial.stream_apps.checkpoints.links import is_link
from fluvial.stream_apps.checkpoints.list_writer import LIST_SECONDS
from fluvial.stream_apps.checkpoints.removal import SURVEY_SECONDS
from fluvial.stream_apps.checkpoints.snapshots import SegmentGroup, list_segments
from support.checkpoint_owners import CHECKPOINTS, HERE, Bucket, Kafka, Owner, SegmentInMemory
from support.storage_recipes import query_files, read_recipe

TABLE = "table:t"


def make_group(*contents):
    return SegmentGroup(tuple(map(SegmentInMemory, contents)), b"details")


def read_state(state):
    return b"".join(sorted(segment.read() for segment in list_segments(state)))


def load_listed(owner):
    return owner.store.load_listed_table("t", 0, "id").component["arrays"]


def list_documents(bucket):
    return [path for path in bucket.files if "/_groups/" in path]


def write_table(kafka, storage):
    owner = Owner(kafka, storage=storage, component=TABLE)
    owner.segments = {"G": make_group(b"a", b"b"), "H": make_group(b"c", b"d")}
    owner.write(1, "GHe")
    return owner


def test_successor_uploads_nothing_and_removes_a_dropped_group_after_its_list():
    kafka = Kafka()
    bucket = Bucket()
    write_table(kafka, bucket.open())
    documents = list_documents(bucket)
    successor = Owner(kafka, storage=bucket.open(), component=TABLE)
    successor.write(2, "GHe")
    assert (bucket.requests["upload"], list_documents(bucket)) == (5, documents)
    assert successor.segments["G"].details == b"details"

    for offset in (3, 4):
        successor.write(offset, "H")
    assert read_state(load_listed(successor)) == b"abcde"
    successor.idle(LIST_SECONDS)
    assert (bucket.contents(), list_documents(bucket)) == (b"cd", documents[1:])


@pytest.mark.parametrize("root", ["group/1", "group/2"])
def test_table_continues_from_its_list(root):
    bucket = Bucket()
    former_kafka = Kafka()
    write_table(former_kafka, bucket.open())
    kafka = Kafka()
    kafka.offset = former_kafka.offset
    owner = Owner(kafka, storage=bucket.open(root), component=TABLE)
    owner.idle(SURVEY_SECONDS)
    owner.segments = load_listed(owner)
    owner.write(2, "GHef")

    assert read_state(load_listed(owner)) == b"abcdef"
    assert all(segment.stored_file.name.startswith(root) for segment in list_segments(load_listed(owner)))
    assert bucket.requests["upload"] == (6 if root == "group/1" else 11)


def test_groups_move_from_kafka_one_file_at_a_time(monkeypatch):
    monkeypatch.setattr(segments, "MOVED_BYTES", 1)
    kafka = Kafka()
    bucket = Bucket()
    write_table(kafka, None)
    owner = Owner(kafka, storage=bucket.open(), component=TABLE)
    for offset in range(2, 9):
        owner.write(offset, "GHe")
        assert read_state(Owner(kafka, storage=bucket.open(), component=TABLE).segments) == b"abcde"
    owner.idle(LIST_SECONDS)
    assert (kafka.pieces(), read_state(load_listed(owner))) == ([], b"abcde")


def test_unchanged_group_follows_a_segment_that_a_table_has_moved():
    kafka = Kafka()
    bucket = Bucket()
    owner = Owner(kafka, storage=bucket.open())
    group = owner.segments["G"] = make_group(b"a", b"b")
    owner.write(1, "G")
    components = {"view": {"arrays": {"G": group}}, TABLE: {"arrays": {"a": group.segments[0]}}}
    asyncio.run(owner.store.write(kafka, HERE, 2, {"components": components}))
    owner.store.drop_listed_table("t")
    for offset in (3, 4):
        owner.write(offset, "G")
    assert [segment.stored_file.fetch() for segment in group.segments] == [b"a", b"b"]


def test_damaged_link_of_a_group_is_noticed_and_costs_no_file():
    kafka = Kafka()
    bucket = Bucket()
    link_value = write_table(kafka, bucket.open()).segments["G"].stored.link_value
    records = kafka.topics[CHECKPOINTS]
    [link] = [record for record in records.values() if is_link(record.key) and record.value == link_value]
    records[link.key] = link._replace(value=b"damaged")
    owner = Owner(kafka, storage=bucket.open(), component=TABLE)
    owner.store.drop_listed_table("t")
    asyncio.run(owner.store.remove_unused_files(kafka, [HERE]))
    assert (asyncio.run(owner.store.find_unlinked([HERE])), bucket.contents()) == ([HERE], b"abcde")


@pytest.mark.parametrize("is_missing", [False, True])
def test_lost_document_is_reported_costs_no_file_and_is_written_again(is_missing):
    kafka = Kafka()
    bucket = Bucket()
    owner = write_table(kafka, bucket.open())
    path, _ = list_documents(bucket)
    del bucket.files[path]
    if not is_missing:
        bucket.files[path] = b"{}"
    with pytest.raises(LostFileError, match=path):
        load_listed(owner)
    assert path in str(FileChecker().find_damaged_lists(bucket.open()))
    Owner(Kafka(), storage=bucket.open()).idle(SURVEY_SECONDS)

    kafka.now += LIST_SECONDS
    owner.write(2, "GHe")
    assert read_state(load_listed(owner)) == b"abcde"


def pack_number(number):
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"number": [number]}), sink)
    return sink.getvalue().to_pybytes()


def test_documented_recipes_read_groups(tmp_path):
    bucket = Bucket()
    owner = Owner(Kafka(), storage=bucket.open(), component=TABLE)
    owner.segments = {
        "rows.group.0": make_group(pack_number(1), pack_number(2)),
        "rows.0.0": SegmentInMemory(pack_number(3)),
        "identities.group.0": make_group(pack_number(9)),
    }
    owner.write(1, owner.segments)
    for path, content in bucket.files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(content)
    folder = tmp_path / "group/1/tables/t"

    assert query_files(folder, "FROM stored ORDER BY ALL") == [(1,), (2,), (3,)]
    variables = {}
    exec(read_recipe("read_table.py", folder), variables)
    assert variables["stored"]["number"].to_pylist() == [1, 2, 3]
