"""Digests, by which a checkpoint says which declaration its state belongs to.

The operators of tables and views compare their digest with the one in a checkpoint before they continue its state.
"""

import hashlib


def digest_text(text: str) -> str:
    """Return the first 16 hexadecimal digits of the SHA-256 hash of a text."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


DIGEST = "digest"  # the key of the digest in the description of a step, which checkpoints store
# A prefix of further keys in that description. The name of a view follows, and the value is a digest of its query.
SELECT_OF = "the SELECT of "
