"""The archives that an erasure rewrites."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from fluvial.archive.reader import Place
from fluvial.correct.erase.remaining import Remaining
from fluvial.paths import local_path, object_url
from fluvial.settings import Settings


def list_archives(settings: Settings, named: Sequence[Place]) -> list[Place]:
    """Return the named archives and those of the settings, which fluvial serves or reads, each once."""
    configured = (settings.cassandra.results_archive, settings.sql.events_archive, settings.worker.archive)
    return list(dict.fromkeys(map(_resolve, [*named, *filter(None, configured)])))


def find_missing_archives(archives: Sequence[Place]) -> Iterator[Remaining]:
    """Yield the directories that this machine lacks. They may exist on that of the API or of the workers."""
    for place in archives:
        if isinstance(place, Path) and not place.is_dir():
            yield Remaining(str(place), "this command runs on a machine that has this archive; it is missing here")


def _resolve(place: Place) -> Place:
    if isinstance(place, str | Path):
        return object_url(place) or local_path(place).resolve()
    return place
