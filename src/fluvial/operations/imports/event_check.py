"""Check events before an import publishes them: which ones a worker would reject."""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from fluvial.base.formats.avro.sql_types import RECORD_TIME
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Column, EventColumns, RecordColumns, Spans
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.validation import AHEAD_OF_TIME, validate_records


class ImportCheck:
    """Checks the events of an import into one topic with the worker's own rules."""

    def __init__(self, plan: TopicPlan, *, max_ahead_ms: int, clock_ms: Callable[[], int]) -> None:
        """``clock_ms`` is the clock with which Kafka will timestamp the records."""
        self._plan = plan
        self._max_ahead_ms = max_ahead_ms
        self._clock_ms = clock_ms

    def rejections(self, keys: Spans, values: Spans, columns: Mapping[str, Column]) -> Sequence[tuple[int, str]]:
        """Return the rows that the worker would reject, with the reasons."""
        n = len(keys)
        if not n:
            return []
        offset = np.arange(n)
        now = np.full(n, self._clock_ms())
        records = RecordColumns(self._plan.topic, 0, offset, now, keys, values, np.zeros(n, np.int64), n)
        events = EventColumns({**columns, RECORD_TIME: longs(now)}, np.ones(n, np.bool_), ())
        _, errors = validate_records(records, events, self._plan, max_ahead_ms=self._max_ahead_ms)
        ahead = f"{self._plan.event_time}: more than {self._max_ahead_ms / 1000:g} s ahead of Kafka's clock"
        return [(e.row, ahead if e.error_type == AHEAD_OF_TIME else e.message) for e in errors]
