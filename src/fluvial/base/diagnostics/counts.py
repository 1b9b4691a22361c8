"""Numbers and lists of things in messages."""

from collections.abc import Sequence

MAX_NAMES = 3


def count_of(number: int, noun: str) -> str:
    """Return a number with a noun in singular or plural."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def join_names(names: Sequence[str]) -> str:
    """List the first few of some names, each once."""
    shown = list(dict.fromkeys(names))
    if len(shown) > MAX_NAMES + 1:
        shown[MAX_NAMES:] = [f"{len(shown) - MAX_NAMES} more"]
    *others, last = shown
    return f"{', '.join(others)} and {last}" if others else last


def name_all(noun: str, names: Sequence[str]) -> str:
    """Return some names after a noun in singular or plural, as in ``topics a, b and c``."""
    return f"{noun}{'' if len(names) == 1 else 's'} {join_names(names)}"
