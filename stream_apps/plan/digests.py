"""Digests, by which a checkpoint says which declaration its state belongs to."""

import hashlib
from dataclasses import dataclass

from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The digest of a declaration."""

    digest: str

    def matches(self, stored: str) -> bool:
        """Return whether a checkpoint with this digest was made by the declaration."""
        return stored in list_stored_forms(self.digest)


def digest_text(text: str) -> str:
    """Return 16 hexadecimal digits."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


DIGEST = "digest"
# Followed by the name of a view. Its value is a digest.
SELECT_OF = "the SELECT of "
