"""Runs equal parts once.

A part's state follows from its plan and its input. So views whose parts agree in both can hold the same object, and each still
publishes exactly what it would on its own. Workers may therefore share or not as they like, and checkpoints do not record it.
"""

from collections.abc import Callable, Hashable, Mapping

from fluvial.stream_apps.operators.batch import StageBatch
from fluvial.stream_apps.operators.protocol import Flow
from fluvial.stream_apps.views.messages.shuffle import route_records
from fluvial.stream_apps.views.plan.nodes import SHUFFLE
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.runtime.view_runner import PartOutcome, ViewPart

# Processes the batch with a part, given the outcomes of the earlier parts by name.
RunPart = Callable[[ViewPart, Mapping[str, PartOutcome]], PartOutcome]


class SharedBatch:
    """What the views at one offset of a partition have made of a batch so far."""

    def __init__(self, batch: StageBatch, place: str) -> None:
        self._routes = route_records(batch) if place == SHUFFLE else {}
        self._parts: dict[Hashable, ViewPart] = {}
        self._outcomes: dict[ViewPart, PartOutcome | Exception] = {}

    @classmethod
    def of(cls, flow: Flow, place: str) -> "SharedBatch":
        """Return the one of a flow. Views at other offsets get a batch of another length."""
        name = f"parts:{len(flow.batch)}"
        if name not in flow.shared:
            flow.shared.setdefault(name, cls(flow.batch, place))  # another thread may have been quicker
        shared: SharedBatch = flow.shared[name]
        return shared

    def list_rows(self, recipient: str, part: PlannedView) -> tuple[int, ...]:
        """Return the shuffled records for a part of a view."""
        return tuple(self._routes.get((recipient, part.name), ()))

    def run_parts(self, recipient: str, parts: list[ViewPart], run: RunPart) -> dict[str, PartOutcome]:
        """Return the outcomes of a view's parts by name. Replace each by an equal one that has run already, if there is one."""
        outcomes: dict[str, PartOutcome] = {}
        for number, former in enumerate(parts):
            part = former if former in self._outcomes else self._choose_part(recipient, former, outcomes)
            former.holders.discard(recipient)
            part.holders.add(recipient)
            parts[number] = part
            if part not in self._outcomes:
                try:
                    self._outcomes[part] = run(part, outcomes)
                except Exception as error:  # noqa: BLE001 — raised below, for each view that holds the broken part
                    self._outcomes[part] = error
            outcome = self._outcomes[part]
            if isinstance(outcome, Exception):
                raise outcome
            outcomes[part.view.name] = outcome
        return outcomes

    def _choose_part(self, recipient: str, part: ViewPart, earlier: Mapping[str, PartOutcome]) -> ViewPart:
        view = part.view
        if part.alerts is not None:
            return part
        scanned = tuple(earlier[scan.view_name] for scan in part.epochs.view_scans.values())
        key = (view.name, view.digest, view.outputs, part.lineage, self.list_rows(recipient, view), scanned)
        if key not in self._parts:
            inputs = {tuple(self.list_rows(holder, one) for one in view.parts) for holder in part.holders}
            self._parts[key] = part.copy() if len(inputs) > 1 else part
        return self._parts[key]
