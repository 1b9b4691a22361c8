"""Links: records of the checkpoint topic that keep files from being removed.

A link belongs to a writer, is written once, and names one file or many. So a new owner takes over thousands of files with a few
records. A manifest lists its links, and is only complete while all of them exist.

Links are numbered, and have the file names as their value. Checkpoints of an earlier release have one link for each file instead,
with the name in its key.
"""

import zlib
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import filterfalse

from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.format import decode_manifest
from fluvial.stream_apps.checkpoints.index import RecordsByKey, StoredRecord

# The manifest value with the numbers of its links.
LINKS = "links"
# The key of every link contains this, whether the link is numbered or has a file's name in its key.
_LINK = b"|@"
_NUMBERED_LINK = b"|@#"


def is_link(key: bytes) -> bool:
    """Return whether a key of the checkpoint topic is that of a link."""
    return _LINK in key


def link_key(owner: str, number: int) -> bytes:
    """Return the key of a link. ``owner`` is the prefix of all keys of the link's writer."""
    return owner.encode() + _NUMBERED_LINK + str(number).encode()


def encode_link(names: Iterable[str]) -> bytes:
    """Return the value of a link."""
    return zlib.compress("\n".join(sorted(names)).encode(), 1)


def read_linked_names(records: Iterable[StoredRecord]) -> set[str]:
    """Return the files that the links among some records name. A damaged link names none, so its writer finds them unlinked."""
    names: set[str] = set()
    for record in records:
        if _NUMBERED_LINK in record.key:
            with suppress(zlib.error):
                names.update(zlib.decompress(record.value or b"").decode().split("\n"))
        elif is_link(record.key):
            names.add(record.key.partition(_LINK)[2].decode())
    return names


class LinkedNames:
    """The files that the links of one partition name. A link is only decoded when it appears, and when it disappears."""

    def __init__(self) -> None:
        self._links: set[StoredRecord] = set()
        self._damaged_links: set[StoredRecord] = set()
        self._values: set[bytes | None] = set()
        self._link_counts = Counter[str]()

    def update(self, records: RecordsByKey) -> None:
        """Replace the known links by those among ``records``, which are all records of the partition."""
        links = {record for key, record in records.items() if is_link(key)}
        for link in links - self._links:
            names = read_linked_names([link])
            self._link_counts.update(names)
            if not names:
                self._damaged_links.add(link)
        for link in self._links - links:
            for name in read_linked_names([link]):
                self._link_counts[name] -= 1
                if not self._link_counts[name]:
                    del self._link_counts[name]
        self._links = links
        self._damaged_links &= links
        self._values = {link.value for link in links}

    @property
    def has_damaged_link(self) -> bool:
        """Whether a link cannot be read. It may name any file, and its writer may not be running to write it again."""
        return bool(self._damaged_links)

    def has_link(self, value: bytes) -> bool:
        """Return whether a link has exactly this result of `encode_link`."""
        return value in self._values

    def select_unlinked(self, names: Iterable[str]) -> set[str]:
        """Return the files that no link names."""
        return set(filterfalse(self._link_counts.__contains__, names))


def list_proven_links(records: RecordsByKey) -> set[bytes]:
    """Return the keys of the links whose writers have made sure that the files exist.

    These are the links that a manifest lists, and the unnumbered ones. Any other may have been written after its files were
    removed.
    """
    keys = {key for key in records if is_link(key) and _NUMBERED_LINK not in key}
    for key, record in records.items():
        owner, _, kind = key.decode(errors="replace").rpartition("|")
        if kind.startswith("manifest"):
            with suppress(CheckpointError):
                numbers = decode_manifest(record.value or b"").values.get(LINKS, ())
                keys.update(link_key(owner, number) for number in numbers)
    return keys
