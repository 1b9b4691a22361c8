"""Lets a worker warn of keys whose events are in several partitions."""

from collections.abc import Iterable
from functools import partial

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.tasks.split_watch import UNCHECKED, SplitWarning, SplitWatch


class SplitKeyTasks(WorkerExtension):
    """Runs a `SplitWatch`, if a topic has a record key."""

    def __init__(self, worker: Worker, settings: Settings, catalog: Catalog) -> None:
        self._worker = worker
        self.watch = SplitWatch(self._has_misplaced_events, partial(_find_split_keys, settings, catalog))
        factory = worker.context.factory
        if factory.key_fields:
            worker.context.tasks.repeat(
                "split-keys", factory.settings.checkpoint_seconds, self.watch.check_if_due, UNCHECKED
            )

    def collect_metrics(self) -> Iterable[MetricFamily]:
        return self.watch.collect()

    def _has_misplaced_events(self) -> bool:
        return any(stage.placement.misplaced for stage in self._worker.stages.values())


def _find_split_keys(settings: Settings, catalog: Catalog) -> list[SplitWarning]:
    from fluvial.deployment.ledger.split_keys import find_split_topics  # slow to import, and rarely needed

    return [
        SplitWarning(
            split.topic,
            f"{split.problem}. Cause: {split.cause}. Remedy: {split.remedy}",
            {pipeline.pipeline: pipeline.keys for pipeline in split.pipelines},
        )
        for split in find_split_topics(settings, catalog)
    ]
