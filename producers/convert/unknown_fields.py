"""Words the reason why an event with undeclared fields is rejected, so that all producers give the same one."""

from collections.abc import Collection
from heapq import nsmallest
from typing import Any

MAX_SHOWN_NAMES = 5
MAX_NAME_LENGTH = 64
UNKNOWN_FIELD = "unknown field"
TABLE_ADVICE = "declare it, or give the table the option unknown_fields = 'ignore'"


def describe_unknown_fields(names: Collection[Any], parent: str = "") -> str:
    """Return a reason that lists a few of the names, shortened and as valid UTF-8. ``parent`` is the path of their struct."""
    prefix = f"{parent}." if parent else ""
    first_names = [str(name)[:MAX_NAME_LENGTH] for name in nsmallest(MAX_SHOWN_NAMES, names, key=str)]
    paths = ", ".join(prefix + name.encode(errors="replace").decode() for name in first_names)
    others = f" and {len(names) - MAX_SHOWN_NAMES:,} more" if len(names) > MAX_SHOWN_NAMES else ""
    return f"{UNKNOWN_FIELD} {paths}{others}"


def describe_unknown_table_fields(names: Collection[Any], parent: str = "") -> str:
    """Return the reason for a SQL table, which has an option to accept them."""
    return f"{describe_unknown_fields(names, parent)} ({TABLE_ADVICE})"
