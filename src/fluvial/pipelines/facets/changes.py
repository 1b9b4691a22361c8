"""What pipelines add to the comparison of declarations with the deployment."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.engine import ChangesFacet
from fluvial.pipelines.rebuild.compare import describe_new_rules, find_left_out
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan

if TYPE_CHECKING:
    from fluvial.deployment.changes.stored_rows import KeyspaceReader


class PipelineChanges(ChangesFacet):
    """See `ChangesFacet`."""

    def find_left_out(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> dict[str, str]:
        return find_left_out(settings, catalog, deployment)

    def describe_new_rules(self, plans: Mapping[str, TopicPlan], deployed: Deployed) -> list[str]:
        return describe_new_rules(plans, deployed)

    def plan_reprocessing(
        self,
        settings: Settings,
        catalog: Catalog,
        registry: Registry,
        deployed: Deployed,
        rows: "KeyspaceReader | None",
    ) -> dict[str, Rebuild]:
        from fluvial.pipelines.rebuild.raised_generation import plan_reprocessing  # slow to import

        return plan_reprocessing(settings, catalog, registry, deployed, rows)


FACET = PipelineChanges()
