"""Translates between a node runner's own names for its arrays and those under which a `Dataflow` stores them in a checkpoint."""

from typing import NamedTuple

from fluvial.stream_apps.checkpoints.snapshots import State, part_of
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Maps the first word of a runner's name for an array to the stored prefix that replaces it. All other names get the prefix
# "node{}".
_SECTIONS = {"answers": "answers{}", "inbox": "inbox.{}", "oversized_rows": "oversized.{}", "sorter": "sorter{}"}


class StoredLimits(NamedTuple):
    """The memory limit of a dataflow and a count of what has exceeded a limit, stored as the int64 array ``limits``."""

    memory_mb: int
    untracked_oversized: int  # the oversized rows and groups of the runners that do not count them


def encode_node(number: int, state: State) -> State:
    """Return the state of a runner under its stored names."""
    stored: State = {}
    for name, array in state.items():
        word, dot, rest = name.partition(".")
        section = _SECTIONS[word].format(number) if word in _SECTIONS else f"node{number}.{word}"
        stored[section + dot + rest] = array
    return stored


def decode_node(number: int, stored: Arrays) -> Arrays:
    """Return the arrays of one runner under its own names."""
    arrays = dict(part_of(f"node{number}", stored))
    for word, template in _SECTIONS.items():
        section = template.format(number)
        arrays |= {f"{word}.{name}": array for name, array in part_of(section, stored).items()}
        if section in stored:
            arrays[word] = stored[section]
    return arrays
