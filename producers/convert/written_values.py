"""Subclasses of float, int and str by which parsers tell the conversion how a value was written, or what it means.

For example, a text field needs the spelling 1.10 of a number, and a time field needs the unit of an integer.
"""

import re
from dataclasses import dataclass
from typing import Literal, Self

import numpy as np

# A decimal number of so many digits survives the conversion to a double and back.
EXACT_DIGITS = 15
# What a reader must preserve of numbers: all their digits, or also their spelling, such as the last zero of 19.90. Many files
# have such a spelling in each record, and keeping it takes time.
Exactness = Literal["digits", "spelling"]
# Some epoch numbers are also ISO 8601 times without separators, such as 1801011200123.0. As in an import, they are numbers.
EPOCH_NUMBER = re.compile(r"[-+]?[0-9]{1,19}(?:\.[0-9]*)?")


class WrittenNumber(float):
    """A number that remembers its text, so that a string field gets 1.10 and not 1.1."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


class WrittenBytes(str):
    """Bytes as a text: decoded if they are UTF-8, and otherwise in hexadecimal. ``data`` has the original bytes."""

    __slots__ = ("data",)
    data: bytes

    def __new__(cls, data: bytes) -> Self:
        try:
            text = super().__new__(cls, data.decode())
        except UnicodeDecodeError:
            text = super().__new__(cls, data.hex())
        text.data = data
        return text


class EpochMs(int):
    """A time in epoch milliseconds by definition of its format. JSON defines no unit, so there it is detected."""

    __slots__ = ()

    def isoformat(self) -> str:
        """Return the time as RFC 3339."""
        return f"{np.datetime64(int(self), 'ms')}Z"


class ReceiptMs(EpochMs):
    """A time in epoch milliseconds that is counted from the receipt of its event, and so differs in a retry."""

    __slots__ = ()


class EpochUs(int):
    """A time in epoch microseconds by definition of its format."""

    __slots__ = ()

    def isoformat(self) -> str:
        """Return the time as RFC 3339."""
        return f"{np.datetime64(int(self), 'us')}Z"


class StoredTime(str):
    """The time of a reading that a device has kept for a while. The time of receipt is no substitute for it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class UnparsedEvent:
    """Takes the place of an event that could not be parsed."""

    reason: str


def parse_float(text: str) -> float:
    """Parse a number of JSON, and keep its text if a double may lose digits or be written differently."""
    may_have_exponent = "e" in text or "E" in text or "0.0000" in text
    if len(text) > EXACT_DIGITS or text.endswith("0") or may_have_exponent:
        return WrittenNumber(text)
    return float(text)
