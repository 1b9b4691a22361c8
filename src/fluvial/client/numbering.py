"""Adapts the sequence numbers that the client adds to events to their table, which may have a narrow column for them, or none.

The client numbers each event, so that a table can tell a duplicate from a second event with equal values. `Client.send` does not
wait for the network, so the buffer appends the number as the last JSON field without knowing the table. The sender learns from
the reasons of rejections which "form" the table needs: the "whole" number, a "short" one of 31 bits, or none ("omitted"). A
rejected event is not stored, so it can be sent again in another form.
"""

from __future__ import annotations

import re
import time
from typing import Literal

DEFAULT_FIELD = "sequence"
# After so long, a table is offered the whole numbers again: its declaration may have changed.
RECHECK_SECONDS = 600.0
# An INTEGER gets the remainder of a division by this.
SHORT_NUMBERS = 1 << 31

Form = Literal["whole", "short", "omitted"]

# The reasons which say that a table has no column for the numbers. "Too large" is not among them: without its number, different
# events could count as duplicates.
_UNWANTED = re.compile(
    r"unknown field (\S+, )*sequence($|[, ])|sequence: not (an? (?!valid (DECIMAL|\w*INT(EGER)?($| )))|one of )"
)
_REQUIRED = "sequence: missing"


def _format_ending(field: str, number: int) -> str:
    return f'"{field}": {number}}}'


def protect_own_sequence(field: str, number: int, event: str) -> str:
    """Return the JSON of an event that has the caller's own sequence number, made distinct from one that the buffer has numbered.

    If the caller's number happens to equal the buffer's ``number``, a final space keeps `Numbering` from changing it.
    """
    return event + " " if event.endswith(_format_ending(field, number)) else event


class Numbering:
    """The form in which the events of one topic have their numbers. Only `DEFAULT_FIELD` is ever omitted."""

    def __init__(self, field: str) -> None:
        self._field = field
        self._form: Form = "whole"
        self._rejected_at = 0.0
        self._last_rejected_number = 0

    def start_batch(self) -> None:
        """Return to whole numbers if that is due."""
        if time.monotonic() - self._rejected_at >= RECHECK_SECONDS:
            self._form = "whole"

    def format_event(self, number: int, event: str) -> str:
        """Return the JSON to send for a buffered event."""
        ending = _format_ending(self._field, number)
        if self._form == "whole" or not event.endswith(ending):
            return event
        fields = event.removesuffix(ending)
        if self._form == "short":
            return fields + _format_ending(self._field, number % SHORT_NUMBERS)
        return fields.removesuffix(", ") + "}"

    def find_other_form(self, number: int, event: str, reason: str) -> Form | None:
        """Return the form for another attempt, if an event was rejected for its number or for lacking that."""
        if not event.endswith(_format_ending(self._field, number)):
            return None
        if self._form == "omitted":
            return "whole" if reason == _REQUIRED and number > self._last_rejected_number else None
        if _UNWANTED.match(reason):
            return "omitted"
        is_too_large = self._form == "whole" and number >= SHORT_NUMBERS and reason.startswith(f"{self._field}: ")
        return "short" if is_too_large else None

    def switch(self, form: Form, rejected_number: int) -> None:
        """Use another form from now on, after the rejection of events up to a number."""
        self._form = form
        self._rejected_at = time.monotonic()
        self._last_rejected_number = rejected_number
