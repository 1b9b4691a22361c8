"""Short-lived keys and a session that never ends, with the SQL of their tables."""

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.transport.partitioner import partition_for
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.all_tables import Event, window_of
from support.sql import query
from support.trials.plain_producer import AvroProducer

PINGS = "visit.pings"
BEATS = "machine.beats"
VISIT_MINUTE = "visit_minute"
MACHINE_RUNS = "machine_runs"
PING_MS = 10
PINGS_PER_VISIT = 3
PINGS_PER_BEAT = 5
GAP_MS = 2 * MINUTE_MS

# Version 0.2 runs it too.
DECLARATION = f"""
from fluvial import Count, Declaration, Pipeline, Session, Sum, Topic, Tumbling

PINGS = Topic("{PINGS}", "fluvial.iot.SensorReading", key="sensor_id", identity=("sequence",))
BEATS = Topic("{BEATS}", "fluvial.iot.SensorReading", key="sensor_id", identity=("sequence",))
TOTALS = dict(events=Count(), total=Sum("value"))

DECLARATION = Declaration((
    Pipeline(PINGS, key="sensor_id", window=Tumbling(60_000), aggregates=TOTALS, table="{VISIT_MINUTE}"),
    Pipeline(BEATS, key="sensor_id", window=Session({GAP_MS}), aggregates=TOTALS, table="{MACHINE_RUNS}"),
))
"""


def expected_visit_tables(events: Mapping[str, Sequence[Event]]) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of both tables for the events of a `VisitProducer`, whose beats never pause."""
    totals = "count(*) AS events, sum(value) AS total FROM (SELECT DISTINCT * FROM sent) GROUP BY ALL"
    whole_time = f"min(event_time) AS window_start, max(event_time) + {GAP_MS} AS window_end"
    return {
        VISIT_MINUTE: query(f"SELECT sensor_id, {window_of(MINUTE_MS)}, {totals}", sent=events[PINGS]),
        MACHINE_RUNS: query(f"SELECT sensor_id, {whole_time}, {totals}", sent=events[BEATS]),
    }


class VisitProducer(AvroProducer):
    """Sends pings from ``next_ms`` on, at a rate that does not depend on the load of the machine.

    All visits are in one partition, which so has many keys. The beats form one session that never ends.
    """

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random, next_ms: int) -> None:
        super().__init__(settings, catalog, {PINGS: "sensor_id", BEATS: "sensor_id"}, rng)
        self.next_ms = next_ms
        self.unreliable_share = 0.0
        self._pings = enumerate(_visit_of_each_ping(settings.kafka.partitions))

    def step(self, now_ms: int) -> None:
        while self.next_ms <= now_ms:
            number, visit = next(self._pings)
            self.send_unreliably(PINGS, self._new_event(visit, number), self.unreliable_share)
            if number % PINGS_PER_BEAT == 0:
                self.send(BEATS, self._new_event("press", number))
            self.next_ms += PING_MS

    def send_pings(self, count: int) -> None:
        """Send the next pings and their beats at once, instead of running as a thread."""
        self.advance(self.next_ms + (count - 1) * PING_MS)
        self._flush()

    def revisit(self, count: int) -> None:
        """Send the first pings again, and a further one for each."""
        for event in self.sent[PINGS][:count]:
            self.send(PINGS, event)
            self.send(PINGS, event | {"sequence": -1})
        self._flush()

    def _new_event(self, key: str, number: int) -> Event:
        unused = {"site": "", "metric": "", "unit": ""}
        return unused | {"sensor_id": key, "sequence": number, "event_time": self.next_ms, "value": self._rng.random()}


def _visit_of_each_ping(partitions: int) -> Iterator[str]:
    for first in itertools.count(0, 1_000):
        names = [f"visit-{number}" for number in range(first, first + 1_000)]
        for name in itertools.compress(names, partition_for(spans_from_strings(names), partitions) == 0):
            yield from [name] * PINGS_PER_VISIT
