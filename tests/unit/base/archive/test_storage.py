"""One contract for archives in a local folder, in object stores and in HDFS: every record once, whatever dies or runs twice."""

import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest

from fluvial.base.archive.erasing import SelectRows, count_archived, erase_archived
from fluvial.base.archive.locations import file_client_at, storage_at
from fluvial.base.archive.microseconds import archived_time_units, convert_to_microseconds
from fluvial.base.archive.objects import ObjectStorage
from fluvial.base.archive.reader import (
    ArchiveError,
    archived_bounds,
    archived_files,
    archived_partitions,
    read_archive,
)
from fluvial.base.archive.storage import Extent, partition_path
from fluvial.base.archive.webhdfs import HdfsClient
from fluvial.base.archive.writer import PartitionWriter
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import parse, walk
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.sources import ArchiveSource
from support.hdfs import hdfs_server
from support.object_store import ObjectServer, azure_is_installed, azure_server, gcs_server, s3_server
from support.record_batches import Rec, build

pytestmark = pytest.mark.slow

TOPIC = "iot.readings"
TESTS = Path(__file__).parents[3]
DAY = 86_400_000
NOON = 20_000 * DAY + DAY // 2


@pytest.fixture(scope="module")
def s3() -> Iterator[ObjectServer]:
    pytest.importorskip("obstore")
    pytest.importorskip("moto")
    with s3_server() as server:
        yield server


@pytest.fixture(scope="module")
def gs() -> Iterator[ObjectServer]:
    pytest.importorskip("obstore")
    pytest.importorskip("moto")
    with gcs_server() as server:
        yield server


@pytest.fixture(scope="module")
def az() -> Iterator[ObjectServer]:
    pytest.importorskip("obstore")
    if not azure_is_installed():
        pytest.skip("needs the npm package azurite")
    with azure_server() as server:
        yield server


@pytest.fixture(scope="module")
def hdfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectServer]:
    with hdfs_server(tmp_path_factory.mktemp("hdfs")) as server:
        yield server


@pytest.fixture(params=["local", "s3", "gs", "az", pytest.param("hdfs", marks=pytest.mark.trial)])
def place(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "local":
        return str(tmp_path)
    server: ObjectServer = request.getfixturevalue(request.param)
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    return server.new_folder()


def records(first: int, end: int, *, each_ms: int = 1_000) -> RecordColumns:
    """Return the records of a log in which each is ``each_ms`` later than the one before."""
    raw = build(
        [Rec(i, NOON + (first + i) * each_ms, b"k", b"v%d" % (first + i)) for i in range(end - first)],
        base_offset=first,
    )
    return parse(TOPIC, 3, first, raw, walk(raw), np.arange(1), end)


def begin(place: str, first: int = 0) -> PartitionWriter:
    writer = PartitionWriter(place, TOPIC, 3)
    if writer.next_offset is None:
        writer.begin(first)
    return writer


def add(writer: PartitionWriter, end: int, *, each_ms: int = 1_000) -> None:
    """Archive the log up to an offset as one file or, if it is longer than a day, several."""
    assert writer.next_offset is not None
    part = records(writer.next_offset, end, each_ms=each_ms)
    writer.write(part, np.zeros(len(part), np.bool_))
    writer.finish_file()


def offsets(place: str, start: int = 0) -> list[int]:
    return [int(o) for r in read_archive(place, TOPIC, 3, start=start) for o in r.offset]


def test_archive_is_continued_and_read(place: str) -> None:
    assert archived_partitions(place, TOPIC) == []
    with pytest.raises(ArchiveError, match="has no archive"):
        archived_bounds(place, TOPIC, 3)
    add(begin(place), 5)
    add(begin(place), 12)
    assert [(f.first, f.next) for f in archived_files(place, TOPIC, 3)] == [(0, 5), (5, 12)]
    assert archived_partitions(place, TOPIC) == [3]
    assert offsets(place) == list(range(12))
    assert offsets(place, 7) == list(range(7, 12))
    [*_, last] = read_archive(place, TOPIC, 3)
    assert last.value.bytes_at(len(last) - 1) == b"v11"


def test_files_are_in_the_folder_of_their_day(place: str) -> None:
    add(begin(place), 10, each_ms=DAY // 4)
    files = archived_files(place, TOPIC, 3)
    assert [(f.date, f.first, f.next) for f in files] == [
        ("2024-10-04", 0, 2), ("2024-10-05", 2, 6), ("2024-10-06", 6, 10),
    ]  # fmt: skip
    assert [f.folder.rpartition("/")[2] for f in files] == [f"log_date={f.date}" for f in files]
    assert offsets(place) == list(range(10))


@pytest.mark.extended
@pytest.mark.parametrize("gone", [0, 3])
def test_second_archiver_stores_nothing_twice(place: str, gone: int) -> None:
    """Also if Kafka has deleted records, and the day has changed, before the second one starts."""
    first, second = begin(place), begin(place, gone)
    add(first, 5, each_ms=DAY // 4)
    if "://" in place:  # a local archive is locked
        with pytest.raises(ArchiveError, match="another process archives"):
            add(second, 9, each_ms=DAY // 4)
    second.abandon()
    add(begin(place), 12, each_ms=DAY // 4)
    assert offsets(place) == list(range(12))


def killed(place: str, end: int, point: str) -> None:
    """Archive up to an offset in a process that dies at a failpoint."""
    code = f"from unit.base.archive.test_storage import add, begin; add(begin({place!r}), {end})"
    environment = os.environ | {failpoints.VARIABLE: f"{point}=kill", "PYTHONPATH": os.pathsep.join(sys.path)}
    code = f"import os; from fluvial.base.diagnostics import failpoints; failpoints.arm(os.environ); {code}"
    done = subprocess.run([sys.executable, "-c", code], env=environment, cwd=TESTS, capture_output=True)
    assert done.returncode == -signal.SIGKILL, done.stderr.decode()


@pytest.mark.parametrize(
    ("point", "archived"),
    [("archive.before-publish", 5), ("archive.before-rename", 5), ("archive.after-publish", 9)],
)
@pytest.mark.trial
def test_killed_archiver_leaves_no_gap_and_no_duplicate(place: str, point: str, archived: int) -> None:
    if point == "archive.before-rename" and not place.startswith("hdfs:"):
        return
    add(begin(place), 5)
    killed(place, 9, point)
    assert offsets(place) == list(range(archived))
    assert sorted(visible_offsets(place)) == list(range(archived))
    add(begin(place), 14)
    assert offsets(place) == list(range(14))
    assert sorted(visible_offsets(place)) == list(range(14))


def visible_offsets(place: str) -> list[int]:
    """Return the offsets that other readers of Parquet folders see."""
    if "://" in place:
        return [
            o
            for f in archived_files(place, TOPIC, 3)
            for o in pq.read_table(f.storage.reading(f))["offset"].to_pylist()
        ]
    found: list[int] = ds.dataset(place, partitioning="hive").to_table(columns=["offset"])["offset"].to_pylist()
    return found


def with_key(key: bytes) -> SelectRows:
    return lambda rows: np.array([value == key for value in rows["key"].to_pylist()], np.bool_)


@pytest.mark.extended
def test_records_of_a_key_are_erased_and_all_others_stay_exactly_as_they_are(place: str) -> None:
    def log(first: int, count: int) -> RecordColumns:
        named = [Rec(i, NOON + i, [b"ada", b"bob", None][(first + i) % 3], b"v%d" % i) for i in range(count)]
        raw = build(named, base_offset=first)
        return parse(TOPIC, 3, first, raw, walk(raw), np.arange(1), first + count)

    writer = begin(place)
    for part in (log(0, 5), log(5, 1), log(6, 1)):  # the last file only has a record of ada
        writer.write(part, np.zeros(len(part), np.bool_))
        writer.finish_file()
    before = pa.concat_tables(pq.read_table(f.storage.reading(f)) for f in archived_files(place, TOPIC, 3))
    untouched = archived_files(place, TOPIC, 3)[1]
    assert count_archived(place, TOPIC, with_key(b"ada")) == 3
    assert erase_archived(place, TOPIC, with_key(b"ada")) == 3
    assert erase_archived(place, TOPIC, with_key(b"ada")) == count_archived(place, TOPIC, with_key(b"ada")) == 0
    files = archived_files(place, TOPIC, 3)
    assert [(f.first, f.next) for f in files] == [(0, 5), (5, 6), (6, 7)]
    assert files[1].crc == untouched.crc
    after = pa.concat_tables(pq.read_table(f.storage.reading(f)) for f in files)
    assert after.equals(before.filter(pc.or_kleene(pc.is_null(before["key"]), pc.not_equal(before["key"], b"ada"))))
    assert offsets(place) == [1, 2, 4, 5]  # checksums and footers are valid
    add(begin(place), 9)
    assert offsets(place) == [1, 2, 4, 5, 7, 8]


def test_interrupted_erasure_leaves_a_readable_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add(begin(str(tmp_path)), 5)
    [file] = archived_files(tmp_path, TOPIC, 3)
    key = pq.read_table(file.path)["key"][0].as_py()

    def fail(self: Path, missing_ok: bool = False) -> None:
        raise InterruptedError

    with monkeypatch.context() as interrupted, pytest.raises(InterruptedError):
        interrupted.setattr(Path, "unlink", fail)
        erase_archived(tmp_path, TOPIC, with_key(key))
    assert len(list(tmp_path.rglob("*.parquet"))) == 2
    assert count_archived(tmp_path, TOPIC, with_key(key)) == 0
    add(begin(str(tmp_path)), 7)
    assert [(f.first, f.next) for f in archived_files(tmp_path, TOPIC, 3)] == [(0, 5), (5, 7)]
    assert len([p for p in tmp_path.rglob("*") if p.is_file() and not p.name.endswith(".lock")]) == 2


async def test_replay_reads_the_archive(place: str) -> None:
    add(begin(place), 5)
    add(begin(place), 12)
    source = ArchiveSource(place, TOPIC)
    assert [int(o) for b in [b async for b in source.read({3: (3, 11)})] for o in b.columns().offset] == list(
        range(3, 11)
    )
    assert source.name == f"{TOPIC} in {place}"


def test_archive_without_date_folders_is_continued_as_it_is(place: str, tmp_path: Path) -> None:
    """Earlier versions wrote no date folders. Such an archive may also have been copied to an object store."""
    add(begin(str(tmp_path / "old")), 5)
    [file] = archived_files(tmp_path / "old", TOPIC, 3)
    if "://" in place:
        storage = storage_at(place)
        assert isinstance(storage, ObjectStorage)
        with file.path.open("rb") as data:
            storage.client.create(f"topic={TOPIC}/partition=3/{file.name}", data, {})
    else:
        folder = Path(place) / partition_path(TOPIC, 3)
        folder.mkdir(parents=True)
        file.path.rename(folder / file.name)
    add(begin(place), 12, each_ms=DAY)
    assert [(f.first, f.next, f.date) for f in archived_files(place, TOPIC, 3)] == [(0, 5, ""), (5, 12, "")]
    assert offsets(place) == list(range(12))
    other = PartitionWriter(place, TOPIC, 4)
    other.begin(0)
    add(other, 3)
    assert [f.date for f in archived_files(place, TOPIC, 4)] == [""]


def test_unknown_bucket_is_reported(place: str) -> None:
    if place.startswith(("s3:", "gs:", "az:")):
        missing = f"{place.partition(':')[0]}://missing"
        with pytest.raises(ArchiveError, match=rf"cannot list {missing}: .*404 Not Found"):
            begin(missing)


def test_repeated_upload_is_recognised(place: str) -> None:
    """Clients repeat a request whose response was lost, and learn that the object exists."""
    if "://" not in place:
        return
    storage = storage_at(place)
    for crc in (7, 7, 8):
        data = storage.begin(TOPIC, 3)
        data.write(b"the same")
        if crc == 8:
            with pytest.raises(ArchiveError, match="another process archives"):
                storage.publish(data, TOPIC, 3, "", Extent(0, 0, 5, crc, 1))
            storage.discard(data)
        else:
            assert storage.publish(data, TOPIC, 3, "", Extent(0, 0, 5, crc, 1)).size == 8
    assert [(f.crc, f.size) for f in archived_files(place, TOPIC, 3)] == [(7, 8)]


def test_missing_package_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "fluvial.base.archive.cloud", raising=False)
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(ArchiveError, match="pip install obstore"):
        storage_at("s3://bucket/folder")


def test_hdfs_client_finds_the_active_namenode_and_sends_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluvial.base.archive.webhdfs.RETRY_SECONDS", (0.0, 0.0))
    asked: list[httpx.URL] = []
    standby = {"one", "two"}

    def answer(request: httpx.Request) -> httpx.Response:
        asked.append(request.url)
        if request.url.host in standby:
            error = {"exception": "StandbyException", "message": "Operation category READ is not supported"}
            return httpx.Response(403, json={"RemoteException": error})
        return httpx.Response(200, json={"FileStatuses": {"FileStatus": [{"pathSuffix": "x", "type": "DIRECTORY"}]}})

    token = tmp_path / "token"
    environment = {"WEBHDFS_URL": "https://one:9871, https://two:9871", "WEBHDFS_TOKEN_FILE": str(token)}
    http = httpx.Client(transport=httpx.MockTransport(answer))
    client = HdfsClient("hdfs://cluster:8020/a b", environment, http)
    with pytest.raises(OSError, match="has no response of GETDELEGATIONTOKEN"):
        client.folders("topic=t")
    token.write_text(json.dumps({"Token": {"urlString": "secret"}}))
    with pytest.raises(OSError, match="Operation category READ"):
        client.folders("topic=t")
    standby.remove("two")
    assert client.folders("topic=t") == ["x"]
    assert str(asked[-1]) == "https://two:9871/webhdfs/v1/a%20b/topic%3Dt?op=LISTSTATUS&delegation=secret"
    standby.symmetric_difference_update({"one", "two"})
    asked.clear()
    assert client.folders("topic=t") == client.folders("topic=t") == ["x"]
    assert [url.host for url in asked] == ["two", "one", "one"]


def test_file_that_httpfs_has_not_replaced_is_an_error() -> None:
    operations = []

    def httpfs(request: httpx.Request) -> httpx.Response:
        operations.append(request.url.params.get("op"))
        return httpx.Response(200, json={"boolean": False}, headers={"Location": "http://gateway/upload"})

    client = HdfsClient(
        "hdfs://gateway/a", {"HADOOP_USER_NAME": "ada"}, httpx.Client(transport=httpx.MockTransport(httpfs))
    )
    with pytest.raises(ArchiveError, match="HttpFS cannot replace files; set WEBHDFS_URL to the NameNodes"):
        client.replace("topic=t/partition=0/0.parquet", io.BytesIO(b"new"), {})
    assert operations[-2:] == ["RENAME", "DELETE"]


def test_large_file_may_take_longer_than_a_small_request(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("moto")
    cloud = pytest.importorskip("fluvial.base.archive.cloud")
    monkeypatch.setattr(cloud, "REQUEST_SECONDS", 1.0)
    content = bytes(2_000_000)
    with s3_server(transfer_seconds=1.1) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        client = cloud.CloudClient(server.new_folder())
        assert client.create("large", io.BytesIO(content), {})
        assert b"".join(client.chunks("large")) == content


def test_archive_in_microseconds_has_the_same_records(place: str) -> None:
    add(begin(place), 5)
    add(begin(place), 12)
    storage, before = storage_at(place), [records.timestamp.tolist() for records in read_archive(place, TOPIC, 3)]
    assert [convert_to_microseconds(storage, TOPIC) for _ in range(2)] == [2, 0]
    assert archived_time_units(storage, TOPIC) == {"us"}
    assert [records.timestamp.tolist() for records in read_archive(place, TOPIC, 3)] == before


def test_hdfs_with_kerberos_needs_a_token() -> None:
    page = httpx.Response(401, html="<html>Authentication required</html>", headers={"WWW-Authenticate": "Negotiate"})
    http = httpx.Client(transport=httpx.MockTransport(lambda _: page))
    with pytest.raises(ArchiveError, match="cannot list hdfs://one/a: the server requires Kerberos: set WEBHDFS_TOKEN"):
        ObjectStorage("hdfs://one/a", HdfsClient("hdfs://one/a", {"HADOOP_USER_NAME": "ada"}, http)).partitions("t")


def test_hdfs_url_needs_a_host() -> None:
    with pytest.raises(ArchiveError, match="hdfs:///archive has no host; add the NameNode's"):
        HdfsClient("hdfs:///archive", {})


def test_files_of_tables_are_written_once_listed_and_deleted(place: str) -> None:
    storage = FileStorage(place, file_client_at(place), "group/id")
    assert not storage.has_marker()
    assert storage.list_table_folders() == []
    storage.probe()
    storage.mark()
    folders = [storage.table_folder("../größe 100%", partition) for partition in (1, 10)]
    for folder in folders:
        storage.put(f"{folder}/_lists/a", b"first")
    path = f"{folders[0]}/_lists/a"
    storage.put(path, b"second")
    assert storage.get(path) == b"first"
    assert storage.list_table_folders() == folders
    assert storage.list_sizes(folders[0]) == {path: 5}
    for _ in range(2):
        storage.delete(path)
    assert storage.get(path) is None
