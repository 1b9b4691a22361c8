"""Checks, normalizes and formats the values of ``UUID`` columns, for producers and for the decoding of tables.

Records store a UUID as a text of 36 characters: hexadecimal digits in groups of 8, 4, 4, 4 and 12. Each public function runs one
of the kernels at the end. In their results, the length −1 means null.
"""

import numpy as np

from fluvial.base.compiling import brief_kernel, non_negative
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, U8, Mask, Spans

# mypy: disable-error-code="untyped-decorator"

UUID_LENGTH = 36
UUID_BYTES = 16
_DASH = ord("-")
_HEX_DIGITS = np.frombuffer(b"0123456789abcdef", np.uint8)
_OTHER_CLASS, _DIGIT_CLASS, _DASH_CLASS = range(3)
_CLASS_OF_BYTE = np.full(256, _OTHER_CLASS, np.uint8)
_CLASS_OF_BYTE[list(b"0123456789abcdefABCDEF")] = _DIGIT_CLASS
_CLASS_OF_BYTE[_DASH] = _DASH_CLASS
_CLASS_AT = np.where(np.isin(np.arange(UUID_LENGTH), (8, 13, 18, 23)), _DASH_CLASS, _DIGIT_CLASS).astype(np.uint8)
# Where the two digits of each byte begin.
_BYTE_POSITIONS = np.flatnonzero(_CLASS_AT == _DIGIT_CLASS)[::2].copy()


def find_uuids(texts: Spans) -> Mask:
    """Return which texts are UUIDs, in upper or lower case."""
    is_uuid = np.empty(len(texts), np.bool_)
    _check_uuids(read_only(texts.buffer), read_only(texts.start), read_only(texts.length), is_uuid)
    return is_uuid


def lower_uuids(uuids: Spans) -> Spans:
    """Return valid UUIDs in lower case, so that equal ones have equal bytes."""
    characters = np.empty(len(uuids) * UUID_LENGTH, np.uint8)
    _lower_uuids(read_only(uuids.buffer), read_only(uuids.start), read_only(uuids.length), characters)
    return _as_spans(characters, uuids.length == UUID_LENGTH)


def format_uuids(numbers: U8, is_valid: Mask) -> Spans:
    """Return the texts of n UUIDs, of which ``numbers`` has 16 bytes each."""
    characters = np.full(len(is_valid) * UUID_LENGTH, _DASH, np.uint8)
    _write_digits(read_only(numbers), characters)
    return _as_spans(characters, is_valid)


def _as_spans(characters: U8, is_valid: Mask) -> Spans:
    return Spans(characters, np.arange(0, len(characters), UUID_LENGTH), np.where(is_valid, UUID_LENGTH, -1))


@brief_kernel
def _check_uuids(buffer: U8, start: I64, length: I64, is_uuid: Mask) -> None:
    """Set ``is_uuid`` where each byte of a text has the class, digit or dash, that its position requires."""
    for row in range(len(start)):
        differences = 1
        if length[row] == UUID_LENGTH:
            differences = 0
            for position in range(UUID_LENGTH):
                differences |= _CLASS_OF_BYTE[buffer[non_negative(start[row] + position)]] ^ _CLASS_AT[position]
        is_uuid[row] = differences == 0


@brief_kernel
def _lower_uuids(buffer: U8, start: I64, length: I64, characters: U8) -> None:
    for row in range(len(start)):
        if length[row] == UUID_LENGTH:
            source, target = start[row], row * UUID_LENGTH
            for position in range(UUID_LENGTH):
                # Digits and dashes have this bit already.
                characters[non_negative(target + position)] = buffer[non_negative(source + position)] | 0x20


@brief_kernel
def _write_digits(numbers: U8, characters: U8) -> None:
    """Write the hexadecimal digits of each UUID between the dashes that ``characters`` already has."""
    for row in range(len(characters) // UUID_LENGTH):
        for place in range(UUID_BYTES):
            byte = numbers[non_negative(row * UUID_BYTES + place)]
            position = row * UUID_LENGTH + _BYTE_POSITIONS[place]
            characters[non_negative(position)] = _HEX_DIGITS[byte >> 4]
            characters[non_negative(position + 1)] = _HEX_DIGITS[byte & 15]
