"""Executes the steps of a plan without a dialog. The caller holds the lease."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.deployment.journal import Operation
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.run import carry_out
from fluvial.operations.apply.steps.context import Run
from fluvial.operations.apply.steps.starting import RecordDeclarations
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True)
class CallTest(Step[Run]):
    function: Callable[[], object]

    def run(self, run: Run) -> None:
        self.function()


def apply_plan(settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress = no_report) -> None:
    plan.require_applicable()
    carry_out(Run(settings, catalog, plan, report), Operation())


def until_hand_over(plan: ChangePlan) -> ChangePlan:
    """Return a plan that ends when the services have their instructions."""
    count = 1 + next(number for number, step in enumerate(plan.steps) if isinstance(step, RecordDeclarations))
    return replace(plan, steps=plan.steps[:count])


def call_after_hand_over(plan: ChangePlan, function: Callable[[], object]) -> ChangePlan:
    """Return a plan that calls a function where `until_hand_over` ends."""
    first_steps = until_hand_over(plan).steps
    return replace(plan, steps=(*first_steps, CallTest(function), *plan.steps[len(first_steps) :]))
