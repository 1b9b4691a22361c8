"""Takes the series of erased ids out of the catalogue, so that they return with the next row; see `sinks.erased_series`."""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.query.tables import CATALOGUE, catalogues_of
from fluvial.operations.erase.views.tables import SubjectView
from fluvial.settings import Settings
from fluvial.sinks.erased_series import MIN_FLOOR_MS, POLL_SECONDS, SeriesFloors
from fluvial.sinks.series_catalogue import delete_series

# By then, running sinks know the new floors.
NOTICE_SECONDS = 2 * POLL_SECONDS


def erase_series(
    settings: Settings, session: Any, tables: Mapping[str, SubjectView], computed_keys: Mapping[str, Sequence[str]]
) -> None:
    """Delete the series that name an id and have no rows, after workers have deleted these. Blocking.

    One with rows has later events of the id, or is that of a similar id.
    """
    keyspace = session.keyspace
    has_floors = CATALOGUE in catalogues_of(session, keyspace)
    floors = SeriesFloors(session, keyspace)
    deletions: dict[str, Mapping[str, int]] = {}
    for name, table in tables.items():
        series = table.find_series() | table.find_computed_series(computed_keys.get(name, ()))
        used_series = table.read_hours(series)
        if unused := {text: max(ms, MIN_FLOOR_MS) for text, ms in series.items() if text not in used_series}:
            deletions[name] = floors.raise_floors(name, unused) if has_floors else unused
    if deletions:
        settings.clients.sleep(NOTICE_SECONDS)
    for name, until_ms in deletions.items():
        if has_floors:  # until now, sinks have written the series of new rows below their floors
            floors.write_series(name, tables[name].read_hours(until_ms))
        delete_series(session, keyspace, name, until_ms)
