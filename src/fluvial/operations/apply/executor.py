"""Runs the steps of an operation. Edits, resizes, restores and undos only differ in their steps."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from fluvial.base.diagnostics import failpoints
from fluvial.deployment.journal import Journal


class Step[Context]:
    """One action. It must be safe to repeat, also if it was killed halfway. Its class is named like an instruction."""

    def run(self, run: Context, /) -> None:
        """Do it. Blocking; raises `FluvialError`."""

    def describe(self) -> str:
        """Return a few words for users, such as "store seeds"."""
        return " ".join(re.findall("[A-Z][a-z]+", type(self).__name__)).lower()


@dataclass(frozen=True)
class PlanAgain(Step[object]):
    """Ends a plan that only lets views continue that stand still. Nothing else can be planned before that."""


def execute[Context](steps: Iterable[Step[Context]], context: Context, journal: Journal | None = None) -> None:
    """Run steps, for the holder of the lease. Those that prepare a plan precede its operation, and have no journal."""
    for step in steps:
        step.run(context)
        if journal is not None:
            journal.record_step()
        failpoints.hit("operation.after-step")
