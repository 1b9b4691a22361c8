"""Stores snapshots in the folder of a deployment or of a backup.

    snapshots/ID.state.gz      the checkpoints and declarations. It is written first, and so claims the files
    snapshots/ID.tails.gz      the in-flight records: those after the checkpoints, which only a restore reads
    snapshots/ID.summary.gz    written last and deleted first: with it, the snapshot exists

All are JSON, and gzip's checksum covers them. Paths in them are relative to the folder, so that it can be copied. The "files" of
a snapshot are the immutable files with the stored rows, which it shares with the checkpoints and only refers to. The *erasure
number* is about the time of the last erasure, in epoch ms.
"""

import gzip
import json
import logging
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import Any

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.versions import CHECKPOINT, SNAPSHOT
from fluvial.base.transport.deployment import decode_deployment, encode_deployment
from fluvial.deployment.snapshots.in_flight import InFlightRecords
from fluvial.deployment.snapshots.model import SavedCheckpoint, Snapshot, SnapshotSummary, SnapshotTable
from fluvial.errors import LostFileError, StorageError
from fluvial.stream_apps.checkpoints.groups import StoredGroup
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import decode_array, encode_array
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.upgrade.manifests import upgrade_state
from fluvial.stream_apps.views.saved.folder import SavedRows, SavedView

log = logging.getLogger(__name__)

# After this time, the writer of a snapshot without a summary is taken for dead.
UNFINISHED_MS = DAY_MS
_ID_FORMAT = "%Y%m%d-%H%M%S-%f"
_PATH = re.compile(r".*/(?P<id>\d{8}-\d{6}-\d{6})\.(state|tails|summary)\.gz")
_LIST_HINT = "`fluvial storage snapshots` lists the others"


def format_id(seconds: float) -> str:
    """Return the id of a snapshot that is taken at a time."""
    return datetime.fromtimestamp(seconds, UTC).strftime(_ID_FORMAT)


def parse_id_ms(text: str) -> int | None:
    """Return the time of a result of `format_id`; None for any other text."""
    try:
        return int(1_000 * datetime.strptime(text, _ID_FORMAT).replace(tzinfo=UTC).timestamp())
    except ValueError:
        return None


class SnapshotFolder:
    """The snapshots in one `FileStorage`. Blocking; methods raise `StorageError` and `UnknownFormatError`."""

    def __init__(self, storage: FileStorage) -> None:
        self.storage = storage
        self._folder = f"{storage.root}/snapshots"

    def list_ids(self) -> list[str]:
        """Return the ids of all snapshots, the oldest first. Unfinished and damaged snapshots are included."""
        matches = map(_PATH.fullmatch, self.storage.list_sizes(self._folder))
        return sorted({match["id"] for match in matches if match})

    def list_summaries(self) -> list[SnapshotSummary]:
        """Return the summaries of the finished snapshots, the oldest first. Damaged ones are logged."""
        summaries = []
        for snapshot_id in self.list_ids():
            try:
                summaries.append(self._read_summary(snapshot_id))
            except LostFileError as error:
                log.warning("%s", error.message)
        return list(filter(None, summaries))

    def list_expired(self, now_ms: int, snapshot_days: float) -> set[str]:
        """Return the ids of the snapshots that are too old, or were abandoned."""
        abandoned_before = format_id((now_ms - UNFINISHED_MS) / 1_000)
        is_expired = {snapshot_id: snapshot_id < abandoned_before for snapshot_id in self.list_ids()}
        is_expired |= {one.id: one.compute_expiry_ms(snapshot_days) <= now_ms for one in self.list_summaries()}
        return set(filter(is_expired.get, is_expired))

    def list_last_before_outage(self, now_ms: int) -> set[str]:
        """Return the id of the newest snapshot that has its in-flight records, if the next daily snapshot is overdue.

        Views with expiring events need that snapshot to continue after a gap in the log, so it is kept even if it has expired.
        """
        whole = [summary for summary in self.list_summaries() if not summary.tail_gap]
        if not whole:
            return set()
        newest = whole[-1]
        # Without a retention, views can be computed again.
        retention_ms = min((table.retention_ms for table in newest.tables.values() if table.retention_ms), default=0)
        return {newest.id} if DAY_MS <= now_ms - newest.taken_ms < retention_ms else set()

    def list_before_erasure(self, erasure_number: int) -> set[str]:
        """Return the ids of the snapshots that may have what an erasure has removed."""
        if not erasure_number:
            return set()
        erased_at = format_id(erasure_number / 1_000)
        is_older = {snapshot_id: snapshot_id < erased_at for snapshot_id in self.list_ids()}
        is_older |= {one.id: one.erasure_number < erasure_number for one in self.list_summaries()}
        return set(filter(is_older.get, is_older))

    def read(self, snapshot_id: str) -> Snapshot:
        """Return a snapshot. The files with its rows are not read."""
        summary = self._read_summary(snapshot_id) if snapshot_id in self.list_ids() else None
        if summary is None:
            raise StorageError(
                f"{self.storage} has no snapshot {snapshot_id!r}",
                hint=f"it may have expired, or an erasure has removed it; {_LIST_HINT}",
            )
        document = self._read_part(snapshot_id, "state")
        logs = {
            topic: Log(stored["topic_id"], tuple(stored["first_offsets"]), tuple(stored["end_offsets"]))
            for topic, stored in document["logs"].items()
        }
        saved_views = {
            name: SavedView(SavedRows.from_json(rows), self.storage)
            for name, rows in document.get("saved_views", {}).items()
        }
        return Snapshot(
            summary,
            decode_deployment(json.dumps(document["deployment"]).encode(), document["worker_generation"]),
            document["declarations"],
            document["schemas"],
            logs,
            [self._decode_checkpoint(checkpoint, document["files"]) for checkpoint in document["checkpoints"]],
            saved_views,
            partial(self._read_in_flight, snapshot_id),
        )

    def read_files(self, snapshot_id: str) -> list[StoredFile]:
        """Return the files that a snapshot needs, also an unfinished one. A damaged one needs none, and is logged."""
        try:
            files = self._read_part(snapshot_id, "state")["files"]
        except LostFileError as error:
            log.warning("%s", error.message)
            return []
        return [self._decode_file(path, files) for path in files]

    def begin(self, snapshot: Snapshot, root: str) -> None:
        """Write all but the summary. The files of the snapshot are below ``root``."""
        files = {
            name.removeprefix(f"{root}/"): {
                "checksum": file.checksum,
                "size_bytes": file.size_bytes,
                "stored_bytes": file.stored_bytes,
            }
            for name, file in snapshot.files.items()
        }
        document = {
            "deployment": json.loads(encode_deployment(snapshot.deployment)),
            "worker_generation": snapshot.deployment.worker_generation,
            "declarations": snapshot.declarations,
            "schemas": snapshot.schemas,
            "logs": {topic: asdict(one) for topic, one in snapshot.logs.items()},
            "files": files,
            "saved_views": {name: view.rows.to_json() for name, view in snapshot.saved_views.items()},
            "checkpoints": [_encode_checkpoint(checkpoint, root) for checkpoint in snapshot.checkpoints],
        }
        self._write(snapshot.summary.id, "state", document)
        self._write(snapshot.summary.id, "tails", snapshot.read_in_flight().to_json())

    def finish(self, summary: SnapshotSummary) -> None:
        """Write the summary, which makes the snapshot exist. Call it once all files of the snapshot are in place."""
        self._write(summary.id, "summary", asdict(summary))

    def delete(self, snapshot_ids: Collection[str]) -> None:
        """Delete snapshots, but not the files that they need."""
        for snapshot_id in sorted(snapshot_ids):
            for part in ("summary", "tails", "state"):
                self.storage.delete(self._locate(snapshot_id, part))

    def is_versioned(self, snapshot_id: str) -> bool:
        """Return whether the store is known to keep the files of a snapshot that has begun, even after their deletion."""
        return self.storage.is_versioned(self._locate(snapshot_id, "state"))

    def delete_fragments(self) -> None:
        """Delete what interrupted uploads have left. It may have rows."""
        for path in self.storage.list_sizes(self._folder):
            if not _PATH.fullmatch(path):
                self.storage.delete(path)

    def _locate(self, snapshot_id: str, part: str) -> str:
        return f"{self._folder}/{snapshot_id}.{part}.gz"

    def _write(self, snapshot_id: str, part: str, document: Mapping[str, Any]) -> None:
        text = json.dumps(SNAPSHOT.add_version(document), separators=(",", ":"))
        self.storage.overwrite(self._locate(snapshot_id, part), gzip.compress(text.encode(), 1, mtime=0))

    def _read_document(self, snapshot_id: str, part: str) -> dict[str, Any] | None:
        path = self._locate(snapshot_id, part)
        location = f"{self.storage.url}/{path}"
        if (content := self.storage.get(path)) is None:
            return None
        try:
            document: dict[str, Any] = SNAPSHOT.parse(gzip.decompress(content), location)
        except gzip.BadGzipFile, EOFError, zlib.error, json.JSONDecodeError:
            raise LostFileError(f"the snapshot {location} is damaged", hint=_LIST_HINT) from None
        return SNAPSHOT.remove_version(document, location)

    def _read_summary(self, snapshot_id: str) -> SnapshotSummary | None:
        if (document := self._read_document(snapshot_id, "summary")) is None:
            return None
        tables = {name: SnapshotTable(**table) for name, table in document.pop("tables").items()}
        return SnapshotSummary(**document, tables=tables)

    def _read_in_flight(self, snapshot_id: str) -> InFlightRecords:
        return InFlightRecords.from_json(self._read_part(snapshot_id, "tails"))

    def _read_part(self, snapshot_id: str, part: str) -> dict[str, Any]:
        if (document := self._read_document(snapshot_id, part)) is None:
            raise LostFileError(f"the snapshot {snapshot_id} in {self.storage} lacks its {part}", hint=_LIST_HINT)
        return document

    def _decode_checkpoint(self, stored: Mapping[str, Any], files: Mapping[str, Any]) -> SavedCheckpoint:
        CHECKPOINT.require_known(stored["state"], str(self.storage))
        state = upgrade_state(stored["state"])
        for component in state["components"].values():
            component["arrays"] = {name: self._decode_part(part, files) for name, part in component["arrays"].items()}
        return SavedCheckpoint(**{**stored, "state": state})

    def _decode_part(self, part: Mapping[str, Any], files: Mapping[str, Any]) -> Any:
        if "file" in part:
            return self._decode_file(part["file"], files)
        if "group" in part:
            group_files = [self._decode_file(path, files) for path in part["files"]]
            return StoredGroup.encode(part["group"], group_files, b64decode(part["details"]))
        return decode_array(part["dtype"], part["shape"], part["content"])

    def _decode_file(self, path: str, files: Mapping[str, Any]) -> StoredFile:
        return StoredFile(f"{self.storage.root}/{path}", **files[path], offset=None, source=self.storage)


def _encode_checkpoint(checkpoint: SavedCheckpoint, root: str) -> dict[str, Any]:
    components = {
        name: {**component, "arrays": {key: _encode_part(part, root) for key, part in component["arrays"].items()}}
        for name, component in checkpoint.state["components"].items()
    }
    return {
        "topic": checkpoint.topic,
        "partition": checkpoint.partition,
        "source": checkpoint.source,
        "state": CHECKPOINT.add_version({**checkpoint.state, "components": components}),
    }


def _encode_part(part: Any, root: str) -> dict[str, Sequence[Any]]:
    if isinstance(part, StoredFile):
        return {"file": part.name.removeprefix(f"{root}/")}
    if isinstance(part, StoredGroup):
        paths = [file.name.removeprefix(f"{root}/") for file in part.files]
        return {"group": part.name, "files": paths, "details": b64encode(part.details).decode()}
    dtype, shape, content = encode_array(part)
    return {"dtype": dtype, "shape": shape, "content": content}
