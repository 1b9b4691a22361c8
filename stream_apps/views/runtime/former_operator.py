"""The operator of a `FormerViewStep`."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Self

from fluvial.diagnostics import metrics
from fluvial.formats.avro.encoder import Encoder
from fluvial.stream_apps.operators.protocol import EncodedColumns, EncodedRecords, Flow, OperatorContext, ResultChanges
from fluvial.stream_apps.rebuilds import FORMER_PREFIX
from fluvial.stream_apps.usage import PartitionUsage
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.transport.dead_letters import DeadLetter


@dataclass(frozen=True, slots=True)
class _FormerChanges(ResultChanges):
    """Changes in the former schema of their topic; see `add_former_encoders`."""

    changes: ResultChanges
    topic: str
    step_name: str

    def encode(
        self, encoders: Mapping[str, Encoder], source_topic: str, failures: list[DeadLetter]
    ) -> Iterator[EncodedColumns | EncodedRecords]:
        return self.changes.encode({self.topic: encoders[self.step_name]}, source_topic, failures)


class FormerViewOperator(ViewOperator):
    """Publishes what the view would have published. Ledgers, gauges and costs only describe the new version."""

    lag_metric = None  # type: ignore[assignment]

    @classmethod
    def from_step(cls, step: ViewStep, context: OperatorContext) -> Self:
        # Its marks name views, and must have the former generations of these.
        rebuilds = context.deployment.rebuilds
        former = {
            name.removeprefix(FORMER_PREFIX): one for name, one in rebuilds.items() if name.startswith(FORMER_PREFIX)
        }
        deployment = replace(context.deployment, rebuilds={**rebuilds, **former})
        return cls(step, replace(context, deployment=deployment, usage=PartitionUsage()))

    def process(self, flow: Flow) -> None:
        changes = flow.output.changes
        first = len(changes)
        try:
            super().process(flow)
        finally:
            changes[first:] = [_FormerChanges(one, self.view.result_topic, self.name) for one in changes[first:]]

    def ledger(self) -> None:  # type: ignore[override]
        return None

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        return {}
