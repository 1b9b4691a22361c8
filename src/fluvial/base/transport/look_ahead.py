"""Reads ahead to find out whether a batch with many invalid records begins a bad range, before they become dead letters.

Workers and copiers use it for batches that are still within their `DeadLetterLimit`. Without reading ahead, the first thousands
of such a burst would become dead letters, and would need a redrive after the cause is corrected.
"""

import asyncio
from collections.abc import Awaitable, Callable

from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.dead_letter_limit import MIN_SUSPECT_RECORDS, CheckedRecords, DeadLetterLimit
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.errors import FluvialError

# A burst counts as ended if no further records arrive for this long.
QUIET_SECONDS = 2.0
MAX_SECONDS = 10.0


async def look_ahead(
    limit: DeadLetterLimit,
    suspect: CheckedRecords,
    read_batch: Callable[[int], Awaitable[FetchedBatch]],
    check: Callable[[FetchedBatch], CheckedRecords],
    log_end: int,
) -> None:
    """Check the batches after a ``suspect`` one, which is mostly bad. Return when the limit will let that batch be processed.

    ``read_batch`` waits for the records from an offset of the same partition. ``check`` finds the invalid records of a batch, and
    is called in a thread. Records are known to exist up to ``log_end``, so a slow read of these is no end of the burst.

    Raises:
        BadRangeError: together with the next records, the suspect batch exceeds the limit.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + MAX_SECONDS
    batches = [suspect]
    quiet_at = clock() + QUIET_SECONDS
    try:
        while limit.needs_more(batches) and clock() < deadline:
            offset = batches[-1].next_offset
            async with asyncio.timeout_at(deadline if offset < log_end else min(quiet_at, deadline)):
                batch = await read_batch(offset)
            log_end = batch.log_end
            batches.append(await asyncio.to_thread(check, batch))
            if len(batches[-1].records) >= MIN_SUSPECT_RECORDS:
                quiet_at = clock() + 2 * QUIET_SECONDS
    except BadRangeError:
        raise
    except TimeoutError, FluvialError:
        pass  # the reader meets a lasting error itself, and the limit still holds for what follows
    limit.examined_before = batches[-1].next_offset
