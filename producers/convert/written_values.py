"""Values of parsed events that remember what they were made from, for fields that need it exactly."""

import re
from dataclasses import dataclass
from typing import Literal, Self

import numpy as np

# A decimal number of so many digits survives the conversion to a double and back.
EXACT_DIGITS = 15
# What a reader needs of numbers. Many files have a spelling such as 19.90 in each record, and keeping it takes time.
Exactness = Literal["digits", "spelling"]
# Some epoch numbers are also ISO 8601 times without separators, such as 1801011200123.0. As in an import, they are numbers.
EPOCH_NUMBER = re.compile(r"[-+]?[0-9]{1,19}(?:\.[0-9]*)?")


class WrittenNumber(float):
    """A number that remembers its text, so that a string field gets 1.10 and not 1.1."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


class WrittenBytes(str):
    """Bytes as their text, or in hexadecimal if they are not UTF-8."""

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
    """The same for a time that is counted from the receipt of its event, and so differs in a retry."""

    __slots__ = ()


class EpochUs(int):
    """Like `EpochMs`, in microseconds."""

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
