"""A publisher that runs no Python code for a record that Kafka acknowledges.

The gateway uses it to save CPU time. The records of a "chunk" are handed to the producer together, and share one callback for
their delivery reports.

With ``delivery.report.only.error``, confluent-kafka calls a record's callback only if the record fails. It has to keep the
callback for as long as that can happen. So when the callback of a chunk is freed, all records that it has not been called for
are acknowledged. Purged and expired records count as failed, and a callback that leaks acknowledges nothing.
"""

import contextlib
import os
import sys
import weakref
from collections.abc import Callable

from fluvial.base.transport.deliveries import DeliveryChunk
from fluvial.base.transport.producer import ProducerOptions, ProducerThread, ReportCallback
from fluvial.base.transport.publisher import Publisher


class BulkProducerThread(ProducerThread):
    """Gets delivery reports only for records that fail.

    `ProducerThread` explains the queue of jobs, and passes the chunks in ``_settled_chunks`` to the publisher.
    """

    def __init__(self, options: ProducerOptions) -> None:
        super().__init__(options)
        self._config["delivery.report.only.error"] = True

    def _enqueue(self, job: Callable[[], None]) -> None:
        # The thread gets the jobs of one turn of the loop together. Otherwise, it would interrupt the check of each request.
        self._loop.call_soon(self._jobs.put, job)

    def _run(self) -> None:
        _stop_preempting()
        super()._run()

    def _end_producing(self, chunk: DeliveryChunk, callback: ReportCallback) -> None:
        # Not earlier: after an exception, the callback is freed although some records were never produced.
        weakref.finalize(callback, self._acknowledge_rest, chunk).atexit = False

    def _acknowledge_rest(self, chunk: DeliveryChunk) -> None:
        if chunk.open:
            chunk.open = 0
            self._settled_chunks.append(chunk)


class BulkPublisher(Publisher):
    """A `Publisher` that needs less CPU time for each record, but may not learn the broker's timestamp of a delivery."""

    def _new_producer(self) -> ProducerThread:
        return super()._new_producer() if self._gapless else BulkProducerThread(self._options)


def _stop_preempting() -> None:
    """Keep this thread, and those that librdkafka starts from it, from interrupting a running one whenever they wake up.

    They keep their share of the processor, but do more work at a time if no core is free.
    """
    with contextlib.suppress(OSError):  # a sandbox may refuse it
        if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
