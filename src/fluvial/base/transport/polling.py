"""The pauses of a command that polls Kafka until services have done something."""

from collections.abc import Iterator

FIRST_PAUSE_SECONDS = 0.03
GROWTH = 1.1


def growing_pauses(longest_seconds: float) -> Iterator[float]:
    """Yield seconds without end. Each pause is about a tenth of the wait so far, so that a short wait stays short."""
    seconds = FIRST_PAUSE_SECONDS
    while True:
        seconds = min(seconds, longest_seconds)
        yield seconds
        seconds *= GROWTH
