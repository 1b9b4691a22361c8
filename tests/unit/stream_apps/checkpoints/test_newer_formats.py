"""The checkpoints of a newer release stop this one and 0.4, and none of their records or files is deleted."""

import asyncio
import json
import subprocess
from dataclasses import replace

import numpy as np
import pytest

from fluvial.base.formats.versions import CHECKPOINT
from fluvial.errors import UnknownFormatError
from fluvial.stream_apps.checkpoints import format as checkpoint_format
from fluvial.stream_apps.checkpoints import table_lists
from fluvial.stream_apps.checkpoints.reading import group_by_place
from fluvial.stream_apps.checkpoints.removal import SURVEY_SECONDS
from fluvial.stream_apps.checkpoints.snapshots import SegmentGroup
from support.checkpoint_owners import CHECKPOINTS, HERE, Bucket, Kafka, Owner, SegmentInMemory
from support.old_releases import RELEASE_0_4, build_command, install_release

NEWER = CHECKPOINT.newest + 1
TABLE = "table:t"


def write_as_newer_release(kafka, bucket, number_is_in="body"):
    component = {"arrays": {"file": SegmentInMemory(b"n"), "sums": np.arange(3)}, "generation": 0, "next_offset": 5}
    with pytest.MonkeyPatch.context() as patch:
        if number_is_in == "header":
            patch.setattr(checkpoint_format, "_HEADER_NUMBER", 3)
        for module in (checkpoint_format, table_lists):
            patch.setattr(module, "CHECKPOINT", replace(CHECKPOINT, newest=NEWER))
        store = Owner(kafka, storage=bucket.open(), component=TABLE).store
        asyncio.run(store.write(kafka, HERE, 5, {"topic": HERE.topic, "components": {TABLE: component}}))
        assert store.load([HERE])[HERE]["components"][TABLE]["arrays"]["sums"].tolist() == [0, 1, 2]
    checkpoint_format.require_known_manifest.cache_clear()  # another release would have had a process of its own


def write_group(kafka, bucket):
    owner = Owner(kafka, storage=bucket.open(), component=TABLE)
    owner.segments = {"g": SegmentGroup((SegmentInMemory(b"n"),), b"")}
    owner.write(5, "g")


def list_records(kafka):
    return sorted(record for record in kafka.topics[CHECKPOINTS].values() if record.value is not None)


@pytest.mark.parametrize("number_is_in", ["body", "header"])
@pytest.mark.parametrize("action", ["start", "checkpoint", "sweep", "command", "raise the generation"])
def test_newer_checkpoint_stops_every_reader_and_stays(action, number_is_in):
    kafka = Kafka()
    bucket = Bucket()
    former_owner = Owner(kafka, storage=bucket.open(), component=TABLE)
    former_owner.write(1, "a")
    write_as_newer_release(kafka, bucket, number_is_in)
    keys = {record.key for record in list_records(kafka)}
    files = dict(bucket.files)
    actions = {
        "start": lambda: Owner(kafka, storage=bucket.open()),
        "checkpoint": lambda: former_owner.write(9, "b"),
        "sweep": lambda: former_owner.idle(SURVEY_SECONDS),
        "command": lambda: group_by_place(list_records(kafka)),
        "raise the generation": lambda: Owner(kafka, replace(HERE, generation=1), bucket.open()),
    }
    with pytest.raises(UnknownFormatError, match="the checkpoint was written by a newer release"):
        actions[action]()
    assert keys <= {record.key for record in list_records(kafka)}
    assert files.items() <= bucket.files.items()


def test_list_of_a_newer_state_is_refused_without_its_checkpoint():
    bucket = Bucket()
    write_as_newer_release(Kafka(), bucket)
    with pytest.raises(UnknownFormatError, match=f"_lists/.*format {NEWER}"):
        Owner(Kafka(), storage=bucket.open()).store.load_listed_table("t", 0, "id")


# Prints how each way of reading has ended, and the number of deleted records.
PROGRAM_OF_0_4 = """
import asyncio, json
from fluvial.settings import KafkaSettings
from fluvial.storage.archive.locations import file_client_at
from fluvial.stream_apps.checkpoints.reading import group_by_place
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StateId, StoredRecord

records = [StoredRecord(0, offset, *map(bytes.fromhex, pair)) for offset, pair in enumerate(json.load(sys.stdin))]

class Publisher:
    async def publish_records(self, topic, new_records):
        for record in new_records:
            records.append(StoredRecord(0, len(records), record.key, record.value))
        return asyncio.gather()

storage = FileStorage(os.getcwd(), file_client_at(os.getcwd()), "group/1")
store = CheckpointStore(KafkaSettings(), "checkpoints", 1, lambda spans: iter(records), storage=storage)
place = StateId("readings", 0, 0)
for action in (
    lambda: store.load([place]),
    lambda: group_by_place(records),
    lambda: asyncio.run(store.write(Publisher(), place, 9, {"components": {}})),
    lambda: store.load_listed_table("t", 0, "id"),
):
    try:
        action()
        print("continued")
    except Exception as error:
        print(repr(error))
print(sum(record.value is None for record in records))
"""


@pytest.mark.extended
@pytest.mark.parametrize("write", [write_as_newer_release, write_group])
def test_release_0_4_stops_and_deletes_nothing(write, tmp_path):
    kafka = Kafka()
    bucket = Bucket()
    write(kafka, bucket)
    for path, content in bucket.files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(content)
    records = json.dumps([(record.key.hex(), record.value.hex()) for record in list_records(kafka)])
    command = build_command(install_release(RELEASE_0_4), PROGRAM_OF_0_4)

    output = subprocess.check_output(command, input=records, cwd=tmp_path, text=True)

    *checkpoint_errors, list_error, deleted_records = output.splitlines()
    assert checkpoint_errors == 3 * ["ValueError('not enough values to unpack (expected 3, got 2)')"]
    assert "this version reads format 1" in list_error
    assert deleted_records == "0"
