"""Digests, by which a checkpoint says which declaration its state belongs to."""

import hashlib
from dataclasses import dataclass

from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The digest of a declaration, and those of other states that it continues.

    Attributes:
        digest: its own.
        released: the digest of its repr, which the oldest checkpoints of pipelines have.
        without_identity: that of the same pipeline before it got an identity with ``identity_ms`` (R36).
    """

    digest: str
    released: str = ""
    without_identity: str = ""

    def matches(self, stored: str) -> bool:
        """Return whether a checkpoint with this digest was made by the declaration."""
        return stored in (*list_stored_forms(self.digest), self.released, *list_stored_forms(self.without_identity))


def digest_text(text: str) -> str:
    """Return 16 hexadecimal digits."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


DIGEST = "digest"
# Followed by the name of a view. Its value is a digest.
SELECT_OF = "the SELECT of "
