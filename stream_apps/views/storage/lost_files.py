"""Says whose file is missing or damaged, and how to get it back.

The storage only knows the path of a lost file. This adds the table or view and the partition that need it.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from fluvial.errors import LostFileError, LostStateError
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX


@contextmanager
def naming_lost_files(owner: str, topic: str, partition: int) -> Iterator[None]:
    """Turn a `LostFileError` into a `LostStateError` of a view, or of ``table:NAME``."""
    try:
        yield
    except LostStateError:
        raise
    except LostFileError as error:
        rebuild = f"`fluvial apply --rebuild {owner}`"
        if owner.startswith(TABLE_PREFIX):
            subject = f"table {owner.removeprefix(TABLE_PREFIX)}"
            hint = f"run `fluvial storage restore BACKUP` and restart the worker, or {rebuild} if its records exist"
        else:
            subject = f"view {owner}"
            hint = f"run {rebuild}, or restore the file and restart the worker"
        message = f"{subject} cannot continue in {topic}[{partition}]: {error.message}"
        raise LostStateError(message, hint=hint, owner=owner) from None
