"""Values of JSON that remember what they were made from, for fields that need it exactly."""

from typing import Self

# A decimal number of so many digits survives the conversion to a double and back.
EXACT_DIGITS = 15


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


def parse_float(text: str) -> float:
    """Parse a number of JSON, and keep the digits that a double may lose."""
    return float(text) if len(text) <= EXACT_DIGITS else WrittenNumber(text)
