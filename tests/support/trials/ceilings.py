"""The most memory, disk and state that the endurance run may need. The sizes per item are those of the manual.

Only the stored rows of tables and views, and the logs and Cassandra's tables, may grow with the events.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX
from support.all_tables import Event
from support.trials import rides
from support.trials.trial import PEAK_MB

MB = 1 << 20
Events = Mapping[str, Sequence[Event]]

# By kind of service.
MEMORY_MB = {"worker": PEAK_MB, "sink": 600.0, "copier": 600.0}
FILE_DESCRIPTORS = 400

# 25 B and the columns, and as much again during a merge.
VIEW_ROW_BYTES = 2 * (25 + 65)
# By view and topic, how often a row is stored: in its table, and as the input and the output of steps. Few rows are results.
STORED_COPIES = {
    "city_quarter": {rides.RIDES: 4, rides.RIDERS: 2},
    "city_riders": {rides.RIDERS: 3},
    "dearest_rides": {rides.RIDES: 3},
    "site_hour": {"iot.readings": 2},
}
# Changing tables whose keys stay the same, however often their rows change.
STEADY_COMPONENTS = ("table:riders", "table:meters")
# Of other views, for each event of their tables. Lists of hashtags, and the sketches of small windows, make the most rows.
OTHER_COPIES = 10
# For its results, and the removed rows in segments that are too small to merge.
VIEW_BASE_BYTES = MB

# Kafka compacts segments of 64 MB: the active one, one that waits, one that is being compacted, and the result.
CHECKPOINT_PARTITION_BYTES = 4 * 64 * MB
# Of each server, which has a replica of everything. An event also causes shuffled rows, marks and versions of result rows.
SERVER_BASE_BYTES = 100 * MB
LOG_BYTES_PER_EVENT = 1_000
TABLE_BYTES_PER_EVENT = 500


class Usage(NamedTuple):
    """How much of something is used at a moment, and how much may be."""

    subject: str
    unit: str
    amount: float
    ceiling: float


class StateArray(NamedTuple):
    """An array in the checkpoint of one partition."""

    component: str
    name: str
    bytes: int


def in_megabytes(subject: str, used_bytes: int, most_bytes: int) -> Usage:
    return Usage(subject, "MB", used_bytes / MB, most_bytes / MB)


def list_arrays(manifests: Iterable[Manifest]) -> list[StateArray]:
    return [
        StateArray(component, name, stored.bytes)
        for manifest in manifests
        for component, arrays in manifest.arrays.items()
        for name, stored in arrays.items()
    ]


def count_copies(catalog: Catalog) -> dict[str, dict[str, int]]:
    """Return `STORED_COPIES` for all tables and views, by the names of their states. Topics have the names that producers use."""

    def name_topic(table: SqlTable) -> str:
        source = catalog.event_topics[table.topic].source
        return source.topic if source else table.topic.removeprefix(catalog.kafka.topic_prefix)

    of_tables = {f"table:{name}": {name_topic(table): 1} for name, table in catalog.tables.items()}
    of_views = {view.name: dict.fromkeys(map(name_topic, view.tables.values()), OTHER_COPIES) for view in catalog.views}
    return of_tables | of_views | STORED_COPIES


def most_state_bytes(events: Events, copies: Iterable[Mapping[str, int]]) -> int:
    """Return how much some tables and views may store. A changing table counts with its keys, however often they change."""
    rows = Counter({topic: len(sent) for topic, sent in events.items()} | {rides.RIDERS: rides.RIDER_COUNT})
    return sum(
        VIEW_BASE_BYTES + VIEW_ROW_BYTES * sum(count * rows[topic] for topic, count in one.items()) for one in copies
    )


def measure_state(
    arrays: Iterable[StateArray], events: Events, copies: Mapping[str, Mapping[str, int]]
) -> Iterator[Usage]:
    """Yield the state of each table and view in all checkpoints. ``copies`` are those of `count_copies`."""
    sizes = Counter[str]()
    for array in arrays:
        sizes[array.component] += array.bytes
    for name, used_bytes in sizes.items():
        yield in_megabytes(
            f"state of {name}", used_bytes, most_state_bytes(events, [copies[name.removeprefix(REPLACED_VIEW_PREFIX)]])
        )


def divide_state(arrays: Sequence[StateArray]) -> tuple[int, int]:
    """Return the bytes of the state that must level off, and of the state that may only grow in proportion to the events."""
    steady_bytes = sum(array.bytes for array in arrays if array.component in STEADY_COMPONENTS)
    return steady_bytes, sum(array.bytes for array in arrays) - steady_bytes
