"""Encodes and reads the notes that a service adds to the metadata of its committed offsets.

Notes report the bad range at which a partition is paused, the horizon of its table, and the background tasks that keep failing.
Commits suit this because every service may commit, commands that show consumer lag read them anyway, and they outlast restarts
and rebalances.

Notes follow all other metadata, as compressed JSON in Base85. The metadata before them may have the positions of a worker's
views, which end in the same encoding. A reader of those positions takes the notes for surplus bytes after its compressed data,
and ignores them.
"""

import base64
import json
import zlib
from dataclasses import asdict, dataclass, replace
from functools import lru_cache

from fluvial.base.diagnostics.housekeeping import LastingFailure
from fluvial.base.transport.bad_ranges import BadRange, RecordPlace

# Begins the notes, and has the version of their format. It is itself valid Base85: two groups of five characters.
_SEPARATOR = "!!notes1!!"
_GROUP_LENGTH = 5
# What a decoder of Base85 assumes after an incomplete group.
_PADDING = "~"
# confluent-kafka takes metadata for a C string, and would read beyond its end.
_TERMINATOR = "\0"
MAX_ERROR_LENGTH = 400
# The `LastingFailure.consequence` of failed checkpoints. Commands recognise that failure by this text.
NO_CHECKPOINT = "cannot write a checkpoint"


@dataclass(frozen=True, slots=True)
class CommitNotes:
    """The notes of one partition. A process adds its ``failures`` to one of its partitions.

    A table refuses the events before its ``horizon_ms``, which is 0 while none have expired.
    """

    bad_range: BadRange | None = None
    failures: tuple[LastingFailure, ...] = ()
    horizon_ms: int = 0


NO_NOTES = CommitNotes()


def encode_notes(notes: CommitNotes, max_bytes: int) -> str:
    """Return the text for `append_notes`, with as many of the failures as fit; empty if there is nothing to say."""
    if notes == NO_NOTES:
        return ""
    # Whole minutes, or each commit would differ from the last.
    failures = [replace(one, seconds=one.seconds // 60 * 60, error=shorten_error(one.error)) for one in notes.failures]
    while True:
        fields = asdict(replace(notes, failures=tuple(failures)))
        text = _SEPARATOR + base64.b85encode(zlib.compress(json.dumps(fields).encode())).decode() + _TERMINATOR
        if len(text) + _GROUP_LENGTH <= max_bytes:
            return _PADDING * _GROUP_LENGTH + text
        if not failures:
            return ""
        del failures[len(failures) * 3 // 4 :]


def append_notes(metadata: str, encoded_notes: str) -> str:
    """Return the metadata of a commit followed by the result of `encode_notes`. It is no longer than both together.

    Of the padding at the start of the notes, it keeps what completes the last Base85 group of the metadata.
    """
    if not encoded_notes:
        return metadata
    metadata = metadata.removesuffix(_TERMINATOR)
    padding = -len(metadata.rpartition(":")[2]) % _GROUP_LENGTH
    return metadata + encoded_notes[_GROUP_LENGTH - padding :]


@lru_cache(256)
def read_notes(metadata: str) -> CommitNotes:
    """Return the notes in the metadata of a commit."""
    _, separator, text = metadata.partition(_SEPARATOR)
    if not separator:
        return NO_NOTES
    try:
        fields = json.loads(zlib.decompress(base64.b85decode(text.partition(_TERMINATOR)[0])))
    except ValueError, zlib.error:  # a tool has copied the commit without its end
        return NO_NOTES
    bad_range = None
    if stored := fields["bad_range"]:
        places = {name: RecordPlace(*stored[name]) for name in ("first", "last")}
        bad_range = BadRange(**(stored | places | {"limits": tuple(stored["limits"])}))
    failures = tuple(LastingFailure(**failure) for failure in fields["failures"])
    return CommitNotes(bad_range, failures, fields.get("horizon_ms", 0))


def shorten_error(text: str) -> str:
    """Return a message as one printable line of limited length. Its end stays, because that has the next step."""
    if len(text) > MAX_ERROR_LENGTH:
        text = f"{text[: MAX_ERROR_LENGTH // 2 - 1]}…{text[-MAX_ERROR_LENGTH // 2 :]}"
    return "".join(character if character.isprintable() else " " for character in text)
