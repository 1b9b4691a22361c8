"""Reports on the declared tables for `fluvial status`: how many rows each has stored, and how far it is behind its topic.

The figures come from the manifests of the newest checkpoints. A routed table's progress in its origin is in each task's
``origin_offsets``. A component's ``doubts`` count the change records of an external database that may have left a wrong row.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

from fluvial.base.formats.avro.change_fields import describe_doubt
from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints, select_newest
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep


@dataclass(frozen=True, slots=True)
class StoredTableStatus:
    """A table, summed over its partitions.

    Attributes:
        rows: as a SELECT would count them.
        behind: how many records of its topic are newer than the checkpoints.
        warnings: why some rows may differ from the rows in an external source.
    """

    name: str
    topic: str
    rows: int
    behind: int
    warnings: tuple[str, ...] = ()


def summarize_table(
    step: TableStep, manifests: Mapping[StateId, Manifest], ends: Mapping[PartitionId, int]
) -> StoredTableStatus:
    """Return the status of a table. ``ends`` are end offsets; both mappings may include other topics."""
    topic = step.table.topic
    components = {
        place.partition: manifest.values.get("components", {}).get(step.name, {})
        for place, manifest in manifests.items()
        if place.topic == step.table.task_topic
    }
    next_offsets = _find_stored_offsets(step.table.division, components)
    lags = [max(end - next_offsets.get(partition, 0), 0) for (name, partition), end in ends.items() if name == topic]
    rows = sum(component.get("rows", 0) for component in components.values())
    doubts: Counter[str] = Counter()
    for component in components.values():
        doubts.update(component.get("doubts", {}))
    warnings = tuple(describe_doubt(step.table.name, doubt, count) for doubt, count in sorted(doubts.items()))
    return StoredTableStatus(step.table.name, topic, rows, sum(lags), warnings)


def _find_stored_offsets(division: Division, components: Mapping[int, Mapping[str, Any]]) -> dict[int, int]:
    """Return the offsets of a table's own topic that all of its tasks have passed."""
    if not division.is_routed:
        return {partition: component.get("next_offset", 0) for partition, component in components.items()}
    histories = [components.get(task, {}).get("history", {}) for task in range(division.tasks)]
    by_partition = zip_longest(*(history.get("origin_offsets", ()) for history in histories), fillvalue=0)
    return dict(enumerate(map(min, by_partition)))


def read_left_out_tables(settings: Settings, catalog: Catalog) -> list[str]:
    """Return the tables that have a checkpoint, but are neither declared nor dropped. Blocking."""
    manifests = select_newest(read_all_checkpoints(settings)).values()
    steps = {name for manifest in manifests for name in manifest.values.get("components", ())}
    steps -= {name for name, rebuild in read_deployment(settings).rebuilds.items() if rebuild.status == "removed"}
    tables = {name.removeprefix(TABLE_PREFIX) for name in steps if name.startswith(TABLE_PREFIX)}
    return sorted(tables - catalog.tables.keys())
