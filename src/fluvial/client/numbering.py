"""Leaves the client's own numbers out for tables that have no column for them.

`Client.send` does not wait for the network, so the buffer numbers events without knowing their table. The reasons of
rejections tell the sender later, from gateways of any release. A rejected event is not stored, so it can be sent again.
"""

from __future__ import annotations

import re
import time

# After so long, a table is offered the numbers again: it may have got the column.
RECHECK_SECONDS = 600.0

# A number that is too large for its column is not among these: without it, different events could count as duplicates.
_UNWANTED = re.compile(
    r"unknown field (\S+, )*sequence($|[, ])|sequence: not (an? (?!valid (DECIMAL|\w*INT(EGER)?($| )))|one of )"
)
_REQUIRED = "sequence: missing"


def _format_ending(number: int) -> str:
    return f'"sequence": {number}}}'


def _remove_number(number: int, event: str) -> str:
    """Return an event's JSON without the sequence that the buffer has appended, if it has."""
    ending = _format_ending(number)
    if event == "{" + ending:
        return "{}"
    fields = event.removesuffix(", " + ending)
    return event if fields == event else fields + "}"


def protect_own_sequence(number: int, event: str) -> str:
    """Return the JSON of an event that the buffer does not number. A final space tells a caller's equal sequence apart."""
    return event + " " if event.endswith(_format_ending(number)) else event


class Numbering:
    """Whether the events of one topic are sent with their numbers."""

    def __init__(self) -> None:
        self._is_omitted = False
        self._rejected_at = 0.0
        self._last_rejected_number = 0

    def start_batch(self) -> None:
        """Return to numbers if that is due."""
        if time.monotonic() - self._rejected_at >= RECHECK_SECONDS:
            self._is_omitted = False

    def format_event(self, number: int, event: str) -> str:
        """Return the JSON to send for a buffered event."""
        return _remove_number(number, event) if self._is_omitted else event

    def is_cause(self, number: int, event: str, reason: str) -> bool:
        """Return whether an event was rejected for having or lacking its number, and deserves another attempt."""
        if _remove_number(number, event) == event:
            return False
        if self._is_omitted:
            return reason == _REQUIRED and number > self._last_rejected_number
        return _UNWANTED.match(reason) is not None

    def switch(self, rejected_number: int) -> None:
        """Use the other form from now on, after the rejection of events up to a number."""
        self._is_omitted = not self._is_omitted
        self._rejected_at = time.monotonic()
        self._last_rejected_number = rejected_number
