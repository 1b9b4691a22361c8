"""Reads the header with which a sender numbers its events, so that it may send them again in other batches.

The gateway computes each event's retry id from the sender's name and the event's number, so a table recognises the repetition.
"""

import re
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.records import I64

EVENT_NUMBERS = "fluvial-event-numbers"
EXAMPLE = "'device-7; 1000; 0-49,52'"
_HEADER = re.compile(r"([^;]+); *(\d{1,18}); *(\d{1,18}(?:-\d{1,18})?(?:, *\d{1,18}(?:-\d{1,18})?)*)", re.ASCII)


@dataclass(frozen=True, slots=True, eq=False)
class EventNumbers:
    """The number of each event among all those of its ``source``."""

    source: str
    numbers: I64


def parse_event_numbers(header: str, max_count: int) -> EventNumbers:
    """Parse ``SOURCE; BASE; RANGES``. The numbers are the base plus each value of the inclusive ranges, as in `EXAMPLE`.

    Raises:
        ValueError: the header has another form.
        OverflowError: it has too many numbers.
    """
    if (match := _HEADER.fullmatch(header)) is None:
        raise ValueError(header)
    bounds = (text.partition("-") for text in match[3].split(","))
    ranges = [range(int(first), int(last or first) + 1) for first, _, last in bounds]
    if sum(map(len, ranges)) > max_count:
        raise OverflowError(header)
    offsets = np.concatenate([np.arange(one.start, one.stop) for one in ranges])
    return EventNumbers(match[1], int(match[2]) + offsets)
