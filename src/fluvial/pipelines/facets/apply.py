"""What pipelines add to `fluvial plan` and `fluvial apply`."""

from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.engine import ApplyFacet, UnitRebuilds
from fluvial.operations.apply.planning.changes import PlanOptions
from fluvial.operations.apply.planning.reasons import Findings
from fluvial.operations.apply.steps.context import Run
from fluvial.pipelines.rebuild.findings import PipelineFindings
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class PipelineApply(ApplyFacet):
    """See `ApplyFacet`."""

    def new_findings(
        self, settings: Settings, catalog: Catalog, options: PlanOptions, registry: Registry, rows: KeyspaceReader
    ) -> Findings:
        return PipelineFindings(settings, catalog, options, registry, rows)

    def new_rebuilds(self, run: Run) -> UnitRebuilds:
        from fluvial.pipelines.rebuild.run import PipelineRebuilds  # a plan does without it

        return PipelineRebuilds(run)


FACET = PipelineApply()
