"""Recognises secrets, so that logs and printed settings can mask them."""

import re

MASKED = "**********"
# Secrets that were read from files, including replaced ones.
FOUND_SECRETS: set[str] = set()
_CREDENTIALS = re.compile(
    r"(?<=://)[^/\s@]+(?=@)|(?<=bearer )[\w.~+/=-]{16,}|(?<=basic )[\w.~+/=-]{16,}", re.IGNORECASE
)


def mask_credentials(text: str) -> str:
    """Mask user and password in URLs, and the tokens of Authorization headers."""
    return _CREDENTIALS.sub(MASKED, text)
