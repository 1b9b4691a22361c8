"""Bugs that the lifecycle test must detect, each with a sequence that shows it and a part of the failure."""

from fluvial.deployment.changes.views.routed_inputs import RoutedInputs
from fluvial.errors import MoveError
from fluvial.operations.apply.loading.loader import StateLoader
from fluvial.operations.apply.views.dead_letters import LetterSettlement


def forget_corrections(monkeypatch):
    monkeypatch.setattr(RoutedInputs, "corrections", [])


def leave_letters_open(monkeypatch):
    monkeypatch.setattr(LetterSettlement, "store", lambda *_: None)


def refuse_other_tasks(monkeypatch):
    def divide(*_):
        raise MoveError("it had other tasks", hint="resize first")

    monkeypatch.setattr(StateLoader, "divide", divide)


PLANTED_BUGS = {
    "deletion is not repeated": (
        forget_corrections,
        "routed files delete_events resize_down lose:storage",
        "differs from SQL",
    ),
    "dead letters stay open": (leave_letters_open, "edit_table:check undo redrive", "differs from SQL"),
    "snapshot needs its tasks": (refuse_other_tasks, "files resize_down lose:storage", "although all data is there"),
}
