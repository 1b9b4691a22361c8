"""Values of JSON that remember what they were made from, for fields that need it exactly."""

from typing import Literal, Self

# A decimal number of so many digits survives the conversion to a double and back.
EXACT_DIGITS = 15
# What a reader needs of numbers. Many files have a spelling such as 19.90 in each record, and keeping it takes time.
Exactness = Literal["digits", "spelling"]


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
    """Parse a number of JSON, and keep its text if a double may lose digits or be written differently."""
    may_have_exponent = "e" in text or "E" in text or "0.0000" in text
    if len(text) > EXACT_DIGITS or text.endswith("0") or may_have_exponent:
        return WrittenNumber(text)
    return float(text)
