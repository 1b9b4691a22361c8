"""The two kinds of repair: of the windows of a pipeline, and of a join."""

from fluvial.stream_apps.operators.join.pending import JoinJob
from fluvial.stream_apps.operators.join.recompute import JoinRecomputation
from fluvial.stream_apps.operators.windows.repair.recompute import Recomputation
from fluvial.stream_apps.operators.windows.repair.state import Job
from fluvial.stream_apps.repair.slices import Surroundings
from fluvial.stream_apps.stage import PartitionStage

AnyJob = Job | JoinJob
AnyRecomputation = Recomputation | JoinRecomputation


def start_recomputation(job: AnyJob, stage: PartitionStage, surroundings: Surroundings) -> AnyRecomputation:
    """Return the work on a job."""
    if isinstance(job, JoinJob):
        return JoinRecomputation(job, stage, surroundings)
    return Recomputation(job, stage, surroundings)
