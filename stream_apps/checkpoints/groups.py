"""The stored form of a `SegmentGroup`: a JSON document that lists hundreds of files, and is written only once.

Grouping keeps a checkpoint of a large state cheap, because an unchanged group is not visited file by file. Each group has one
link.

    {"files": [NAME, ...], "segments": [[checksum, size, stored size, offset], ...], "details": BASE64}

A checkpoint has the document as an array, so a load needs no storage. A table's list names it as the file `_groups/NAME.json`.
If all files are in one folder, their names are relative to that. So the same document serves a backup.
"""

import json
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fluvial.stream_apps.checkpoints.links import encode_link
from fluvial.stream_apps.checkpoints.snapshots import FileSource, Immutable, SegmentGroup, StoredFile

GROUPS = "_groups"

# Returns where the file with a name is.
FindSource = Callable[[str], FileSource]


@dataclass(frozen=True, eq=False)
class StoredGroup:
    """Files that checkpoints and lists refer to as one.

    Attributes:
        name: a unique name, which is never used for other content.
        folder: the folder that has all its files; empty if they are in several folders, or in Kafka.
        content: the encoded JSON document.
    """

    name: str
    folder: str
    files: tuple[StoredFile, ...]
    details: bytes
    content: bytes

    @classmethod
    def encode(cls, name: str, files: Sequence[StoredFile], details: bytes) -> "StoredGroup":
        """Return a new group. ``details`` are opaque bytes that the owner of the segments needs to restore them."""
        folders = {file.name.rpartition("/")[0] for file in files}
        folder = folders.pop() if len(folders) == 1 else ""
        document = {
            "files": [file.name.removeprefix(f"{folder}/") for file in files],
            "segments": [(file.checksum, file.size_bytes, file.stored_bytes, file.offset) for file in files],
            "details": b64encode(details).decode(),
        }
        return cls(name, folder, tuple(files), details, json.dumps(document, separators=(",", ":")).encode())

    @classmethod
    def decode(cls, name: str, folder: str, content: bytes, find_source: FindSource) -> "StoredGroup":
        """Return the group of a verified document."""
        document = json.loads(content)
        paths = [f"{folder}/{file_name}" if folder else file_name for file_name in document["files"]]
        entries = zip(paths, document["segments"], strict=True)
        files = tuple(StoredFile._make((path, *entry, find_source(path))) for path, entry in entries)
        return cls(name, folder, files, b64decode(document["details"]), content)

    @classmethod
    def from_array(cls, array: NDArray[np.uint8], find_source: FindSource) -> "StoredGroup":
        """Decode a group from the array that `to_array` has returned."""
        name, folder, content = array.tobytes().split(b"\n")
        return cls.decode(name.decode(), folder.decode(), content, find_source)

    def to_array(self) -> NDArray[np.uint8]:
        """Return its form in a checkpoint."""
        return np.frombuffer(b"\n".join([self.name.encode(), self.folder.encode(), self.content]), np.uint8)

    def with_segments(self, keep: Callable[[StoredFile], Immutable]) -> SegmentGroup:
        """Return the group as a part of a state in memory. ``keep`` turns each file into a segment."""
        return SegmentGroup(tuple(map(keep, self.files)), self.details, self)

    @cached_property
    def checksum(self) -> int:
        """The CRC-32 of the document."""
        return zlib.crc32(self.content)

    @cached_property
    def file_names(self) -> list[str]:
        """The names of its files, without their folders."""
        return [file.name.rpartition("/")[2] for file in self.files]

    @property
    def own_paths(self) -> list[str]:
        """The path at which the document is stored beside a table's list; empty if the group has no single folder."""
        return [f"{self.folder}/{locate_group(self.name)}"] if self.folder else []

    @cached_property
    def linked_names(self) -> frozenset[str]:
        """The paths that the group's link keeps from being removed: its files and its document."""
        return frozenset([*self.own_paths, *(file.name for file in self.files)])

    @cached_property
    def link_value(self) -> bytes:
        """The value of its link."""
        return encode_link(self.linked_names)


def locate_group(name: str) -> str:
    """Return the path of a group's document in the folder of a table's partition."""
    return f"{GROUPS}/{name}.json"
