"""Spares commands the garbage collections during their imports and planning, whose objects stay in use."""

import atexit
import gc

START_THRESHOLD = 200_000
USUAL_THRESHOLD = 700


def postpone_collections() -> None:
    """Collect rarely from now on, and not at the exit."""
    gc.set_threshold(START_THRESHOLD)
    atexit.register(gc.freeze)


def resume_collections() -> None:
    """Undo any `postpone_collections` before rows are processed, because a reference cycle can keep a whole batch."""
    if gc.get_threshold()[0] == START_THRESHOLD:
        gc.freeze()
        gc.set_threshold(USUAL_THRESHOLD)
