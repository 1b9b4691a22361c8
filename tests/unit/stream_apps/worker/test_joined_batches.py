"""A busy worker processes the live batches of a partition together, and acknowledges each."""

from functools import partial
from unittest.mock import AsyncMock, Mock

import numpy as np
from faust.types import TP

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import join_batches
from fluvial.stream_apps.worker.batches.path import BatchOutput, BatchPath
from fluvial.stream_apps.worker.batches.scheduler import BatchScheduler
from fluvial.stream_apps.worker.batches.sealed import SealedPartitions
from fluvial.stream_apps.worker.partition_state import PartitionState, wait_for_tasks


def batch(first, end, log_end=0, is_brokers=True):
    return FetchedBatch("t", 0, first, end, 10, None, lambda offsets: np.full(len(offsets), is_brokers), log_end)


async def test_waiting_batches_are_joined_unless_they_are_of_a_backlog_or_after_a_seek():
    state, acknowledged = PartitionState(Mock(plan=Mock(views=(), tables=())), "id"), []
    context = Mock(states={TP("t", 0): state}, guard=None, is_live=False, extensions=[])
    context.app.failure = None
    context.metrics.unfinished = 0
    path = BatchPath(context, AsyncMock(), Mock(), {}, Mock())
    path.process = AsyncMock(return_value=BatchOutput([]))
    scheduler = BatchScheduler(context, path, AsyncMock(), (), SealedPartitions(context, Mock()), Mock())
    batches = [batch(0, 1), batch(1, 2), batch(2, 3, log_end=9), batch(3, 9), batch(5, 9)]

    async def stream():
        for number, fetched in enumerate(batches):
            fetched.bind(partial(acknowledged.append, number))
            yield fetched

    async with state.lock:
        await scheduler.consume(stream())
    await wait_for_tasks(state)

    processed = [call.args[1] for call in path.process.await_args_list]
    assert [(b.first_offset, b.next_offset, b.log_end) for b in processed] == [(0, 3, 9), (3, 9, 0), (5, 9, 0)]
    assert acknowledged == [0, 1, 2, 3, 4]
    assert (context.metrics.unfinished, scheduler._admission.unfinished_bytes, state.waiting) == (0, 0, [])


def test_joined_batch_knows_whose_timestamps_its_records_have():
    joined = join_batches([batch(0, 2), batch(2, 4, is_brokers=False)])
    assert joined.log_append_time(np.array([0, 1, 2, 3])).tolist() == [True, True, False, False]
