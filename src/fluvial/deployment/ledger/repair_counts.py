"""How far the repairs of each pipeline have come, from the workers' newest checkpoints."""

from dataclasses import dataclass

from fluvial.deployment.ledger.balance import read_ledger
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class RepairCounts:
    """The late events and corrections of a pipeline by outcome. It has caught up if nothing is ``due``."""

    pipeline: str
    repaired: int
    pending: int
    unrepairable: int
    due: int


def read_repairs(settings: Settings, catalog: Catalog) -> list[RepairCounts]:
    """Return the counts of the pipelines that have had anything to repair. Blocking.

    Raises:
        ProvisioningError, TransportError, CheckpointError: Kafka does not answer, or a topic is missing.
    """
    by_pipeline: dict[str, list[tuple[int, int, int, int]]] = {}
    for line in read_ledger(settings, catalog):
        if any(counts := (line.repaired, line.repair_pending, line.unrepairable, line.repair_due)):
            by_pipeline.setdefault(line.pipeline, []).append(counts)
    return [RepairCounts(name, *map(sum, zip(*counts, strict=True))) for name, counts in sorted(by_pipeline.items())]
