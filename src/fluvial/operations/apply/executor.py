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
    """Tells the caller to make a further plan after this one.

    It ends a plan that only gets stopped views running again, as after an interrupted resize. Other changes can only be planned
    afterwards.
    """


def execute[Context](steps: Iterable[Step[Context]], context: Context, journal: Journal | None = None) -> None:
    """Run steps in order, and record each finished one in the journal. The caller must hold the lease.

    Steps that prepare a plan run before their operation is recorded, and so get no ``journal``.
    """
    for step in steps:
        step.run(context)
        if journal is not None:
            journal.record_step()
        failpoints.hit("operation.after-step")
