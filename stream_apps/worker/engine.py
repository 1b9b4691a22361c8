"""What the engine of pipelines adds to the validation of records."""

from collections.abc import Mapping

from fluvial.base.facets import Facet
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.validation import Rejection


class WorkerFacet(Facet):
    """See `Facet`."""

    layer = "worker"

    def find_rejected_by_all(self, plan: TopicPlan, batch: StageBatch) -> Mapping[int, Rejection]:
        """Return the valid events that every reader of a topic rejects, by offset.

        Raises:
            PipelineError: a function of a pipeline fails.
        """
        return {}
