"""Chooses the archives that `fluvial erase` rewrites, and finds out whether they can keep an id that it cannot remove.

The `Place` of an archive is a directory, or a location in an object store.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import Place, archived_files, archived_partitions, check_chain, open_file
from fluvial.operations.erase.remaining import Remaining
from fluvial.paths import local_path, object_url
from fluvial.settings import Settings


def list_archives(settings: Settings, named: Sequence[Place]) -> list[Place]:
    """Return the named archives and those of the settings, which fluvial serves or reads, each once."""
    configured = (settings.cassandra.results_archive, settings.sql.events_archive, settings.worker.archive)
    return list(dict.fromkeys(map(_resolve, [*named, *filter(None, configured)])))


def find_missing_archives(archives: Sequence[Place]) -> Iterator[Remaining]:
    """Yield a note for each archive directory that this machine lacks. The machines of the API or workers may have it."""
    for place in archives:
        if isinstance(place, Path) and not place.is_dir():
            yield Remaining(str(place), "this command runs on a machine that has this archive; it is missing here")


def read_content(place: Place, topic: str) -> str | None:
    """Return what an archive has of a topic: raw records, decoded events or results; None if it has nothing."""
    storage = storage_at(place)
    for partition in archived_partitions(storage, topic):
        parquet, footer = open_file(archived_files(storage, topic, partition)[0], topic, partition)
        parquet.close()
        return footer.content
    return None


def has_gap(place: Place, topic: str, bounds: Mapping[int, tuple[int, int]]) -> bool:
    """Return whether some records after an archive's first one are neither in it nor within the ``bounds`` of the topic."""
    storage = storage_at(place)
    for partition in archived_partitions(storage, topic):
        files = archived_files(storage, topic, partition)
        first_in_kafka, _ = bounds.get(partition, (0, 0))
        if files[-1].next < first_in_kafka or check_chain(files, topic, partition):
            return True
    return False


def _resolve(place: Place) -> Place:
    if isinstance(place, str | Path):
        return object_url(place) or local_path(place).resolve()
    return place
