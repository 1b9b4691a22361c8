"""What pipelines add to the search for split keys."""

from collections.abc import Mapping

from fluvial.deployment.ledger.engine import LedgerFacet
from fluvial.deployment.ledger.split_topics import SplitPipeline
from fluvial.pipelines.audit.split_keys import compare_keys, list_uncorrected
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import Clocks
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.placement import EventPlacement


class PipelineLedger(LedgerFacet):
    """See `LedgerFacet`."""

    def find_split_pipelines(
        self,
        settings: Settings,
        plan: TopicPlan,
        key_field: str,
        clocks: Mapping[int, Clocks],
        placements: Mapping[int, EventPlacement],
    ) -> tuple[SplitPipeline, ...]:
        overlaps = {pipeline.name: compare_keys(pipeline, key_field, clocks) for pipeline in pipelines_in(plan)}
        return list_uncorrected(settings, plan, overlaps, placements)


FACET = PipelineLedger()
