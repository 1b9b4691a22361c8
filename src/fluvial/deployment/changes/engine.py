"""What the engine of pipelines adds to the comparison of declarations with the deployment."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from fluvial.base.facets import Facet
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import Deployed
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan

if TYPE_CHECKING:
    from fluvial.deployment.changes.stored_rows import KeyspaceReader


class ChangesFacet(Facet):
    """See `Facet`."""

    layer = "changes"

    def find_left_out(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> dict[str, str]:
        """Return the configured pipelines that a service must not run now, each with the reason.

        Raises:
            ChangeError: a declaration is neither the deployed one nor an earlier one.
        """
        return {}

    def describe_new_rules(self, plans: Mapping[str, TopicPlan], deployed: Deployed) -> list[str]:
        """Return a note for each new alert rule that needs no rebuild."""
        return []

    def plan_reprocessing(
        self,
        settings: Settings,
        catalog: Catalog,
        registry: Registry,
        deployed: Deployed,
        rows: "KeyspaceReader | None",
    ) -> dict[str, Rebuild]:
        """Return the rebuilds of all units for a raised ``worker.generation``. ``rows`` is None without Cassandra.

        Raises:
            ChangeError: they would undo replays.
        """
        return {}
