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
    """The declarations, the deployed state, and the clients for the registry and for the rows in Cassandra."""

    settings: Settings
    catalog: Catalog
    registry: Registry
    deployed: Deployed
    rows: KeyspaceReader


@dataclass(frozen=True, slots=True)
class Damage:
    """What has happened to the topics and tables of a deployment, apart from any edit of tables and views.

    Attributes:
        emptied: the topics that have lost records.
        widened: the topics that have got more partitions.
        generations: for each view that has lost rows or records, the generation of these.
        new_copies: the external topics that are copied again, by the name of the copy.
        repaired_copies: the copies of external topics whose skipped records the user says were sent again.
    """

    emptied: Collection[str]
    widened: Collection[str]
    generations: Mapping[str, int]
    new_copies: Mapping[str, NewCopy]
    repaired_copies: Collection[str] = ()
