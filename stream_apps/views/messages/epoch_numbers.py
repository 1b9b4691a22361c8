"""The number of an epoch orders it among the others, and has its time: the cut through the logs, and the value of ``now()``.

Normally, the number is just that time in epoch ms. But numbers must ascend, also when a clock that is ahead gets set back. That
begins a new "era", whose numbers are above all earlier ones:

    era 0    the time, below 2**62
    era N    2**62 + (N - 1) * 2**44 + the time
"""

# A record cannot have arrived after a barrier that follows it. If its timestamp is later by more than this, it is wrong.
# This belongs to the format of barriers.
MAX_AHEAD_MS = 5_000
FIRST_ERA_START = 1 << 62
_ERA_LENGTH = 1 << 44


def era_of(epoch: int) -> int:
    """Return how often a clock has been set back before an epoch."""
    return 0 if epoch < FIRST_ERA_START else 1 + (epoch - FIRST_ERA_START) // _ERA_LENGTH


def time_of(epoch: int) -> int:
    """Return the time of an epoch in epoch ms."""
    return epoch if epoch < FIRST_ERA_START else epoch % _ERA_LENGTH


def number_epoch(era: int, time_ms: int) -> int:
    """Return the number of the epoch with this time in an era."""
    return time_ms if era == 0 else FIRST_ERA_START + (era - 1) * _ERA_LENGTH + time_ms
