"""Adds and removes the suffix of a digest, as in ``3b4ea414373efac6_defs_0c1d2e3f4a5b6c7d``.

The suffix is a second hash, of the classes, dicts and other definitions that Python functions use (`used_definitions`), so that
`fluvial apply` notices an edit of these. A stored state with the same digest but no suffix is continued, and gets the suffix at
the next checkpoint.
"""

import hashlib
import re
from collections.abc import Sequence

SUFFIX = re.compile(r"(?<=[0-9a-f]{16})_defs_[0-9a-f]{16}")


def add_suffix(digest: str, definitions: Sequence[str]) -> str:
    """Return a digest that also covers some definitions, or the suffixes of other digests; the same if there are none."""
    if not definitions:
        return digest
    return f"{digest}_defs_{hashlib.sha256(ascii(list(definitions)).encode()).hexdigest()[:16]}"


def remove_suffixes(text: str) -> str:
    """Return a digest, or a text with digests, without suffixes."""
    return SUFFIX.sub("", text)


def list_stored_forms(digest: str) -> tuple[str, ...]:
    """Return the stored digests that count as this one, the preferred one first."""
    return tuple(dict.fromkeys([digest, remove_suffixes(digest)]))
