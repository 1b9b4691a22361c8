"""Stores the segments of a state as files, and counts what is decoded of them."""

import uuid
import zlib
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from unittest import mock

from fluvial.base.archive.directory import DirectoryClient
from fluvial.stream_apps.checkpoints.snapshots import Immutable, RemoteSegment, StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.storage import block_index, cache, segments
from fluvial.stream_apps.views.storage.block_reader import BlockReader
from fluvial.stream_apps.views.storage.file_format import decompress_rows, is_parquet


@dataclass
class Reads:
    """``files`` counts a file again for each read, be it of some blocks or of the whole."""

    files: int = 0
    whole_files: int = 0
    size_bytes: int = 0


@contextmanager
def count_reads():
    """Count the packed bytes and files that are decoded."""
    reads = Reads()

    def unpack_blocks(content, names=None):
        if is_parquet(content):
            reads.files += 1
            reads.size_bytes += content.size
        return decompress_rows(content, names)

    def unpack_file(content, names=None):
        reads.whole_files += is_parquet(content)
        return unpack_blocks(content, names)

    with (
        mock.patch.object(block_index, "decompress_rows", unpack_blocks),
        mock.patch.object(cache, "decompress_rows", unpack_file),
        mock.patch.object(segments, "decompress_rows", unpack_file),
    ):
        yield reads


@contextmanager
def count_reads_by_file():
    """Count the decoded bytes that an empty cache reads of each stored file, as blocks or as a whole."""
    sizes = Counter()
    read_blocks = BlockReader._read_blocks

    def count_blocks(reader, index, numbers):
        rows = read_blocks(reader, index, numbers)
        sizes[reader._entry.stored_file.name] += rows.nbytes
        return rows

    def count_file(file):
        sizes[file.name] += file.size_bytes
        return file.fetch()

    with (
        mock.patch.object(BlockReader, "_read_blocks", count_blocks),
        mock.patch.object(cache, "fetch_file", count_file),
    ):
        yield sizes


def open_directory(path):
    storage = FileStorage(str(path), DirectoryClient(path), "group/1")
    storage.mark()
    return storage


def upload_state(state, storage):
    """Return a state, or dicts of states, as another process would load them from a checkpoint."""
    if isinstance(state, dict):
        return {name: upload_state(part, storage) for name, part in state.items()}
    if not isinstance(state, Immutable):
        return state
    if state.stored_file is None:
        path = f"{storage.state_folder(0)}/{uuid.uuid4().hex}.parquet"
        content = state.compress()
        storage.put(path, content)
        state.mark_stored(StoredFile(path, zlib.crc32(content), state.size_bytes, len(content), None, storage))
    return RemoteSegment(state.stored_file)
