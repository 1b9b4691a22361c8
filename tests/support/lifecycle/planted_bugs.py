"""Bugs that the lifecycle test must detect, each with a sequence that shows it and a part of the failure."""

from fluvial.deployment.changes.views.routed_inputs import RoutedInputs
from fluvial.operations.apply.moving.partials import PartialMerge
from fluvial.operations.apply.seeding.dead_letters import LetterSettlement


def forget_corrections(monkeypatch):
    monkeypatch.setattr(RoutedInputs, "corrections", [])


def leave_letters_open(monkeypatch):
    monkeypatch.setattr(LetterSettlement, "store", lambda *_: None)


def forget_totals_of_ended_tasks(monkeypatch):
    monkeypatch.setattr(PartialMerge, "add", lambda *_: None)


PLANTED_BUGS = {
    "deletion is not repeated": (
        forget_corrections,
        "routed files delete_events resize_down lose:storage",
        "differs from SQL",
    ),
    "dead letters stay open": (leave_letters_open, "edit_table:check undo redrive", "differs from SQL"),
    "totals are not merged": (
        forget_totals_of_ended_tasks,
        "files resize_down edit_view:totals lose:storage",
        "differs from SQL",
    ),
}
