"""What the engine of pipelines adds to the search for split keys."""

from collections.abc import Mapping

from fluvial.base.facets import Facet
from fluvial.deployment.ledger.split_topics import SplitPipeline
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import Clocks
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.placement import EventPlacement


class LedgerFacet(Facet):
    """See `Facet`."""

    layer = "ledger"

    def find_split_pipelines(
        self,
        settings: Settings,
        plan: TopicPlan,
        key_field: str,
        clocks: Mapping[int, Clocks],
        placements: Mapping[int, EventPlacement],
    ) -> tuple[SplitPipeline, ...]:
        """Return the pipelines of a topic with split keys that no replay has corrected. The mappings are by partition."""
        return ()
