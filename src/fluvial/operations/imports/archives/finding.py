"""Recognises an archive among the arguments of an import, and finds the files of one topic in it."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import (
    RECORDS,
    ArchiveError,
    ArchiveFile,
    Footer,
    archived_files,
    archived_partitions,
    check_chain,
    open_file,
    read_archive,
)
from fluvial.base.archive.storage import ArchiveStorage
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.paths import object_url

_TOPIC_FOLDER = re.compile(r"(?P<root>.*)/topic=(?P<topic>[^/]+)(?P<part>/partition=\d+(/.*)?)?")


@dataclass(frozen=True, slots=True)
class ArchivedTopic:
    """The raw records of one topic in an archive. Files that an archiver adds later are not read.

    Attributes:
        topic_id: Kafka's id of the topic; empty if the brokers had none.
        ranges: the offsets that each partition has, ascending. There are several ranges if a gap was accepted.
    """

    storage: ArchiveStorage
    topic: str
    topic_id: str
    ranges: Mapping[int, Sequence[range]]

    def __str__(self) -> str:
        return f"{self.storage}/topic={self.topic}"

    def count_offsets(self) -> int:
        """Return how many offsets its files cover."""
        return sum(len(offsets) for ranges in self.ranges.values() for offsets in ranges)

    def read(self, partition: int) -> Iterator[RecordColumns]:
        """Yield the records of a partition in their order. Raises an `ArchiveError` if a file is damaged."""
        for offsets in self.ranges[partition]:
            batches = read_archive(self.storage, self.topic, partition, start=offsets.start, end=offsets.stop)
            yield from (records for records in batches if len(records))

    def list_missing_offsets(self) -> Iterator[str]:
        """Yield the offsets before and between its ranges, such as ``readings[0]@0-99``."""
        for partition, ranges in self.ranges.items():
            expected_offset = 0
            for offsets in ranges:
                if offsets.start > expected_offset:
                    yield f"{self.topic}[{partition}]@{expected_offset}-{offsets.start - 1}"
                expected_offset = offsets.stop


def find_archive(places: Sequence[str], topic: str) -> ArchivedTopic | None:
    """Return the archive that the arguments of an import name, or None if they are ordinary files and folders.

    A place is an archive, of which ``topic`` is read, or the folder of any topic in one.

    Raises:
        ArchiveError: it cannot be imported, or it is not the only argument.
    """
    archives = [archive for place in places if (archive := _open_archive(place, topic)) is not None]
    if archives and len(places) > 1:
        raise ArchiveError(
            f"{archives[0]} is an archive, which cannot be imported together with other files",
            hint="import them one after the other, the oldest first",
        )
    return archives[0] if archives else None


def names_archive(places: Sequence[str]) -> bool:
    """Return whether some arguments are an archive, even one that cannot be imported. No URL is requested."""
    try:
        return any(map(object_url, places)) or find_archive(places, topic="") is not None
    except ArchiveError:
        return True


def _open_archive(place: str, own_topic: str) -> ArchivedTopic | None:
    url = object_url(place)
    folder = _TOPIC_FOLDER.fullmatch(url or str(Path(place).resolve()))
    storage = storage_at(place if folder is None else folder["root"] or "/")
    topic = own_topic if folder is None else folder["topic"]
    files = {partition: archived_files(storage, topic, partition) for partition in archived_partitions(storage, topic)}
    if not files:
        _refuse_other_topics(storage, topic)
        if url is not None:
            raise ArchiveError(
                f"{storage} has no files of `fluvial archive` for {topic}",
                hint="check the URL; to import other files, copy them to a local folder",
            )
        return None
    footers = [_read_footer(own_files[0], topic, partition) for partition, own_files in files.items()]
    is_raw = all(footer.content == RECORDS for footer in footers)
    if not is_raw and url is None:
        return None
    if folder is not None and folder["part"]:
        raise ArchiveError(f"{place} is only a part of an archive", hint=f"import {storage}/topic={topic}")
    if not is_raw:
        raise ArchiveError(
            f"{storage}/topic={topic} has decoded rows, which do not show all that was deleted",
            hint="import an archive made without --decoded and --results; "
            "or copy these to a local folder, which is read like any Parquet files",
        )
    topic_ids = {footer.topic_id for footer in footers}
    if len(topic_ids - {""}) > 1:
        raise ArchiveError(
            f"the partitions in {storage}/topic={topic} are of different topics with that name",
            hint="move the partitions of each into an archive of its own",
        )
    ranges = {partition: _list_ranges(own_files, topic, partition) for partition, own_files in files.items()}
    return ArchivedTopic(storage, topic, max(topic_ids), ranges)


def _refuse_other_topics(storage: ArchiveStorage, topic: str) -> None:
    other_topics = [name for name in storage.topics() if _has_raw_records(storage, name)]
    if other_topics:
        raise ArchiveError(
            f"the archive {storage} has no records of {topic}, only of {', '.join(other_topics)}",
            hint=f"to import one of these, name its folder, such as {storage}/topic={other_topics[0]}",
        )


def _has_raw_records(storage: ArchiveStorage, topic: str) -> bool:
    return any(
        _read_footer(archived_files(storage, topic, partition)[0], topic, partition).content == RECORDS
        for partition in archived_partitions(storage, topic)
    )


def _read_footer(file: ArchiveFile, topic: str, partition: int) -> Footer:
    parquet, footer = open_file(file, topic, partition)
    parquet.close()
    return footer


def _list_ranges(files: list[ArchiveFile], topic: str, partition: int) -> list[range]:
    ranges = []
    first_offset = files[0].first
    for gap_start, gap_end in check_chain(files, topic, partition):
        ranges.append(range(first_offset, gap_start))
        first_offset = gap_end
    return [*ranges, range(first_offset, files[-1].next)]
