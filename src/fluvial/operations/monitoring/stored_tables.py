"""How many rows the stored tables have and how far they are, from the manifests of the newest checkpoints."""

from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.operations.rebuild.deployed import read_deployed
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.store import StateId
from fluvial.stream_apps.views.plan.step import TableStep
from fluvial.transport.offsets import PartitionId


@dataclass(frozen=True, slots=True)
class StoredTableStatus:
    """A table, summed over its partitions.

    Attributes:
        rows: a changing table also stores a row for each deleted key.
        behind: how many records of its topic are newer than the checkpoints.
    """

    name: str
    topic: str
    rows: int
    behind: int


def summarize_tables(settings: Settings, catalog: Catalog) -> list[StoredTableStatus]:
    """Return the status of all tables that the workers store. Blocking; it raises what `read_deployed` does."""
    tables = catalog.select_tables(settings.worker.pipelines)
    deployed = read_deployed(settings, {table.topic for table in tables})
    ends = {
        (topic, partition): end for topic, log in deployed.logs.items() for partition, end in enumerate(log.end_offsets)
    }
    return [summarize_table(TableStep(table), deployed.manifests, ends) for table in tables]


def summarize_table(
    step: TableStep, manifests: Mapping[StateId, Manifest], ends: Mapping[PartitionId, int]
) -> StoredTableStatus:
    """Return the status of a table. ``ends`` are end offsets; both mappings may include other topics."""
    topic = step.table.topic
    components = {
        place.partition: manifest.values.get("components", {}).get(step.name, {})
        for place, manifest in manifests.items()
        if place.topic == topic
    }
    lags = [
        max(end - components.get(partition, {}).get("next_offset", 0), 0)
        for (name, partition), end in ends.items()
        if name == topic
    ]
    rows = sum(component.get("rows", 0) for component in components.values())
    return StoredTableStatus(step.table.name, topic, rows, sum(lags))
