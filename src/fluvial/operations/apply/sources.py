"""What the planners of `fluvial apply` know about a deployment before they decide anything."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.changes import NewCopy
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class PlanSources:
    """What a plan reads."""

    settings: Settings
    catalog: Catalog
    registry: Registry
    deployed: Deployed
    rows: KeyspaceReader


@dataclass(frozen=True, slots=True)
class Damage:
    """The topics with lost records or more partitions, the generations of lost rows, and the new and repaired copies."""

    emptied: Collection[str]
    widened: Collection[str]
    generations: Mapping[str, int]
    new_copies: Mapping[str, NewCopy]
    repaired_copies: Collection[str] = ()
