"""Asks the user before a command loses data, unless ``--yes`` or ``--accept-data-loss`` has answered in advance.

A command first tries to take a snapshot. The resulting `Protection` says whether the loss could be undone, and so decides which
of the two options suffices.
"""

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.console import confirm
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.operations.backups.protected_writes import Protection

AcceptDataLossOption = Annotated[
    bool, typer.Option("--accept-data-loss", help="Do not ask, and go on even if no snapshot can undo a loss.")
]


@dataclass(frozen=True, slots=True)
class Consent:
    """The options ``--yes`` and ``--accept-data-loss``.

    Scripts pass ``--yes`` without knowing what a later run will find, so it only covers what can be undone.
    """

    yes: bool = False
    accepts_data_loss: bool = False

    @property
    def skips_questions(self) -> bool:
        """Whether the user does not want to be asked."""
        return self.yes or self.accepts_data_loss

    def ask(self, question: str) -> None:
        """End the command unless the user agrees, or has agreed in advance."""
        if not self.skips_questions:
            confirm(question)

    def ask_about_loss(self, question: str, protection: "Protection") -> None:
        """Ask for consent to a loss. A loss that cannot be undone needs an answer on a terminal, or ``--accept-data-loss``."""
        if not protection.is_irreversible:
            self.ask(question)
        elif not self.accepts_data_loss:
            if self.yes or not sys.stdin.isatty():
                raise FluvialError(
                    "this would lose data that no snapshot can bring back, so it was not done",
                    hint="make a snapshot possible, and repeat the command. To go on without one, add --accept-data-loss",
                )
            confirm(f"{question} This cannot be undone.")
