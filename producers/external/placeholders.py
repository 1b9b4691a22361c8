"""Recognises the placeholder that Debezium writes for a value which the database's log lacks, so that it is not copied."""

import base64
import hashlib
import json
from typing import Any
from uuid import UUID

_PLACEHOLDER = "__debezium_unavailable_value"
_BYTES = _PLACEHOLDER.encode()
# As a text, as bytes, as bytes in JSON, as an hstore, and as a UUID.
_PLACEHOLDERS = frozenset(
    {
        _PLACEHOLDER,
        _BYTES,
        base64.b64encode(_BYTES).decode(),
        json.dumps({_PLACEHOLDER: _PLACEHOLDER}, separators=(",", ":")),
        str(UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3)),
    }
)
# JSON with any of the forms has one of these texts. The last ones begin a list of the bytes.
JSON_MARKS = (*(text.encode() for text in _PLACEHOLDERS if isinstance(text, str)), b"95,95,100,", b"95, 95, 100,")


def is_unavailable(value: Any) -> bool:
    """Return whether a value stands for one that the database's log lacks, such as an unchanged TOAST value of PostgreSQL."""
    if isinstance(value, list):
        return is_unavailable(value[0]) if len(value) == 1 else value == list(_BYTES)
    if isinstance(value, dict):
        return _PLACEHOLDER in value
    return isinstance(value, str | bytes) and value in _PLACEHOLDERS
