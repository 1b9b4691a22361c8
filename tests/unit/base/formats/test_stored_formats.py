"""Every reader stops at a format that it does not know, and the reference page lists all formats."""

import asyncio
import gzip
import re
import sqlite3
import zlib
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Declaration
from fluvial.base.archive import reader as archive_reader
from fluvial.base.formats import versions
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import EventColumns
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.deployment import decode_deployment, open_worker_records
from fluvial.base.transport.erased import erased_list
from fluvial.base.transport.lease_topic import decode_lease
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.web.keys import KeyFile
from fluvial.client import outbox
from fluvial.deployment.changes import services
from fluvial.deployment.dead_letters.letters import parse_resolution
from fluvial.deployment.provision import key_fingerprints
from fluvial.deployment.provision.tables import stored_table
from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.stores.sink_progress import read_sink_progress
from fluvial.errors import FluvialError, UnknownFormatError
from fluvial.operations.cluster import state as cluster_state
from fluvial.producers.external import positions
from fluvial.producers.feeds.connector import _decode_cursor
from fluvial.producers.gateway.mqtt import SubscriptionFile
from fluvial.producers.gateway.sparkplug import BirthFile
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.format import Manifest, StoredArray, decode_manifest, encode_manifest
from fluvial.stream_apps.checkpoints.index import StoredRecord
from fluvial.stream_apps.checkpoints.registration import require_same_storage
from fluvial.stream_apps.checkpoints.table_lists import select_listed
from fluvial.stream_apps.plan import applied
from fluvial.stream_apps.plan.upgrade.conversion_record import decode_conversion
from fluvial.stream_apps.plan.upgrade.released_plans import LAST_RELEASED_VERSION
from fluvial.stream_apps.views.freshness.positions import decode_positions, decode_table_digest
from fluvial.stream_apps.views.messages.bundles import route_bundles
from fluvial.stream_apps.views.messages.shuffle import Sender, decode_message
from fluvial.stream_apps.views.saved.folder import ViewFolder
from fluvial.stream_apps.views.storage.file_format import decompress_rows
from fluvial.stream_apps.worker.validation import decode_and_validate
from support.checkpoint_owners import Bucket
from support.newer_formats import encode_newer_manifest
from support.stages import Stages

ROOT = Path(__file__).parents[4]
PAGE = (ROOT / "docs/reference/formats.md").read_text()
FORMATS = {one.name: one for one in vars(versions).values() if isinstance(one, versions.StoredFormat)}
# It has none of the fields of today, so a reader must look at the number first.
NEWER = b'{"format": 99, "version": 99}'
TABLE = "CREATE TABLE orders (id BIGINT PRIMARY KEY, city VARCHAR);"


def make_mark(header, value):
    return columns_of("orders", 0, [PlainRecord(7, 0, b"k", None, [("fluvial-tick", b"0"), (header, value)])], 8)


def process_mark():
    Stages(Declaration.from_sql(TABLE)).new("orders").process(make_mark("fluvial-format", b"99"))


def receive_pack():
    records = columns_of("orders.fluvial-tasks.1", 0, [PlainRecord(7, 0, None, b"", [("fluvial-format", b"99")])], 8)
    decode_and_validate(records, Mock(), Mock(is_routed=True), max_ahead_ms=0)


def receive_bundle():
    events = EventColumns({"format": longs(np.array([99]))}, np.ones(1, np.bool_), ())
    route_bundles(Mock(batch=Mock(events=events, kind=np.zeros(1))))


def open_storage_with(path, content=NEWER):
    bucket = Bucket()
    bucket.files[path] = content
    return bucket.open()


def list_snapshots():
    storage = open_storage_with("group/1/snapshots/20260301-093000-123456.summary.gz", gzip.compress(NEWER))
    SnapshotFolder(storage).list_summaries()


def look_for_unused_files():
    path = f"group/1/tables/t/partition=0/_lists/1-{zlib.crc32(NEWER):08x}.json"
    select_listed(open_storage_with(path), [path])


def write_parquet(metadata):
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"n": [1]}, metadata=metadata), sink)
    return sink.getvalue()


def open_archive_file():
    content = write_parquet({archive_reader._PREFIX + "format": "99"})
    archive_reader.open_file(Mock(local=pa.BufferReader(content)), "orders", 0)


def make_session(**fields):
    """Return a session that answers each query with the same row."""
    row = Mock(**fields)
    result = Mock(one=lambda: row, __iter__=lambda _: iter([row]))
    statement = Mock(column_metadata=None, result_metadata=None)
    return Mock(execute=Mock(return_value=result), prepare=Mock(return_value=statement))


def read_layout(text):
    stored_table(make_session(table_name="sales", comment=f"Rows of a view: {text}"), "keyspace", "sales")


def read_manifest(values, arrays):
    decode_manifest(encode_manifest(Manifest(0, values, arrays)))


def read_newer_declarations():
    with patch.object(applied, "read_deployment_topic", return_value=(None, {"declarations|0": NEWER})):
        applied.read_applied(Settings())


READERS = [
    ("checkpoint", lambda: decode_manifest(encode_newer_manifest())),
    ("checkpoint", lambda: read_manifest({}, {"view": {"sums": StoredArray("<f2", (0,), False, ())}})),
    (
        "storage registration",
        lambda: require_same_storage(None, lambda _: [StoredRecord(0, 0, b"@storage|by-1", NEWER)]),
    ),
    ("deployment record", lambda: decode_deployment(NEWER, 0)),
    ("deployment record", lambda: open_worker_records(Settings()).decode(NEWER)),
    ("text of the declarations", read_newer_declarations),
    ("conversion of pipelines", lambda: decode_conversion(NEWER)),
    ("command lease", lambda: decode_lease(NEWER, "workers.lease")),
    ("erasure entry", lambda: erased_list(KafkaSettings()).decode(NEWER)),
    ("dead letter mark", lambda: parse_resolution(NEWER)),
    ("feed cursor", lambda: _decode_cursor(NEWER)),
    ("key fingerprints", lambda: key_fingerprints._open_topic(KafkaSettings()).decode(NEWER)),
    ("copier position", lambda: positions._parse(NEWER, "positions")),
    ("archive file", open_archive_file),
    ("mark", process_mark),
    ("pack", receive_pack),
    ("shuffle message", lambda: decode_message(bytes(32), Sender(1))),
    ("shuffle message", receive_bundle),
    ("result record", lambda: is_deletion(make_mark("fluvial-format", b"99"))),
    ("commit metadata", lambda: decode_positions("views99:x")),
    ("commit metadata", lambda: decode_table_digest("views99:x")),
    ("storage folder", lambda: open_storage_with("group/1/_deployment").has_marker()),
    ("snapshot", list_snapshots),
    ("table list", look_for_unused_files),
    ("row file", lambda: decompress_rows(write_parquet({"fluvial": NEWER}))),
    ("row file", lambda: decompress_rows(pa.py_buffer(b"ARROW1"))),
    ("view list", lambda: ViewFolder(open_storage_with(f"group/1/views/sales/{1:020}.json"), "sales")),
    ("view layout", lambda: read_layout(NEWER.decode())),
    ("view layout", lambda: read_layout('{"name": "sales", "tiers": 2}')),
    ("sink mark", lambda: read_sink_progress(make_session(topics="{}", written=NEWER), "keyspace", "sales")),
]
FILE_WRITERS = [
    ("key file", NEWER, lambda path: KeyFile(path).revoke("pump")),
    ("key file", b'{"version": 1, "keys": [{"networks": []}]}', lambda path: KeyFile(path).revoke("pump")),
    ("MQTT state", NEWER, lambda path: SubscriptionFile(path).update(["a/#"])),
    ("MQTT state", NEWER, BirthFile),
    ("cluster state", NEWER, cluster_state.read_state),
]


@pytest.mark.parametrize(("name", "read"), READERS)
def test_reader_stops_at_a_newer_format(name, read):
    with pytest.raises(UnknownFormatError, match=f"the {name} was written by a newer release.*upgrade fluvial"):
        read()


@pytest.mark.parametrize(("name", "content", "update"), FILE_WRITERS)
def test_file_of_a_newer_format_is_not_rewritten(name, content, update, tmp_path):
    path = tmp_path / "file.json"
    path.write_bytes(content)
    with pytest.raises(
        (UnknownFormatError, cluster_state.ClusterError), match=f"file.json: the {name} was written by a newer release"
    ):
        update(path)
    assert path.read_bytes() == content


def test_running_service_does_not_ignore_a_newer_deployment_record(monkeypatch):
    monkeypatch.setattr(services.KafkaAdmin, "connect", Mock(return_value=AsyncMock()))
    reader = Mock(bounds=AsyncMock(side_effect=lambda places: dict.fromkeys(places, (0, 0))))
    monkeypatch.setattr(services, "open_log_reader", lambda *_, **__: nullcontext(reader))
    monkeypatch.setattr(services, "read_revision", lambda _: decode_deployment(NEWER, 0))
    with pytest.raises(UnknownFormatError):
        asyncio.run(asyncio.wait_for(services.wait_for_revision(Settings(), 0), 30))


def test_all_formats_are_tried():
    assert {name for name, *_ in READERS + FILE_WRITERS} == FORMATS.keys()


def test_newer_client_buffer_is_refused(tmp_path):
    with closing(sqlite3.connect(tmp_path / "buffer")) as database:
        database.execute("PRAGMA user_version = 99")
    with pytest.raises(FluvialError, match="buffer of version 99"):
        outbox.Outbox(tmp_path / "buffer", most=1, when_full="refuse", sequence_field=None, durability="process")


def test_page_has_the_newest_version_of_each_format():
    newest_versions = {name: stored_format.newest for name, stored_format in FORMATS.items()} | {
        "view plan": LAST_RELEASED_VERSION + 1,
        "client buffer": outbox.VERSION,
    }
    rows = re.findall(r"^\| ([\w ]+) \| (\d+) \|", PAGE, re.MULTILINE)
    assert {name: int(version) for name, version in rows} == newest_versions
