"""Makes commands start faster by postponing Python's garbage collections during their imports and planning.

The objects of that phase stay in use, so collections would only cost time. The thresholds are numbers of allocations between two
collections of the youngest generation.
"""

import atexit
import gc

START_THRESHOLD = 200_000
# Above what the imports of any command create. Compiling would leave too much garbage for this.
SHORT_COMMAND_THRESHOLD = 600_000
SHORT_COMMANDS = frozenset({"sql", "plan", "apply"})
USUAL_THRESHOLD = 700


def postpone_collections(command: str) -> None:
    """Collect rarely from now on, and skip the collection at the exit. ``command`` is the name of the running command."""
    gc.set_threshold(SHORT_COMMAND_THRESHOLD if command in SHORT_COMMANDS else START_THRESHOLD)
    atexit.register(gc.freeze)


def resume_collections() -> None:
    """Undo any `postpone_collections` before rows are processed, because a reference cycle can keep a whole batch."""
    if gc.get_threshold()[0] in (START_THRESHOLD, SHORT_COMMAND_THRESHOLD):
        gc.freeze()
        gc.set_threshold(USUAL_THRESHOLD)
