"""How far back a topic's log and archive reach, and which windows may lack events that were deleted.

Kafka does not say what it has deleted. No event is much later than its broker timestamp, so the first remaining record limits
the times of all deleted ones. That says nothing about imported history; its deleted records are assumed to have been no more
out of order than the remaining ones, unless the tables show otherwise.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64, before_offset
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.deployment.changes.deployed import Deployed
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import NEWEST_MS
from fluvial.stream_apps.log.sources import ArchiveSource, LogSource, TopicSource, archived_ranges
from fluvial.stream_apps.plan.plans import TopicPlan

# Events that reach the broker within this time are live traffic.
LIVE_MS = HOUR_MS
# Of more imported history in one partition, the order is not examined.
EXAMINED_EVENTS = 1_000_000
# Records that retention would delete within this time are left out, so that workers can read all others in time.
RETENTION_MARGIN_MS = HOUR_MS

# Takes the first offsets and a time. Returns the latest time, from that one on, of which the tables show that records before
# these offsets had reached it; None if the tables cannot tell.
CheckHistory = Callable[[tuple[int, ...], int], int | None]


@dataclass(frozen=True, slots=True)
class Cut:
    """What is known about the deleted events of a topic. Times are epoch ms.

    Attributes:
        deleted_until: no deleted event is later.
        baselines_from: from this time to ``baselines_until``, each key is expected to have a remaining event.
        baselines_until: see ``baselines_from``.
    """

    deleted_until: int
    baselines_from: int
    baselines_until: int

    def until_at_least(self, instant: int) -> "Cut":
        """Return the cut if events may have been deleted until this instant, too."""
        return Cut(max(self.deleted_until, instant), self.baselines_from, max(self.baselines_until, instant))


@dataclass(frozen=True, slots=True)
class RebuildStart:
    """Where a rebuild starts in each partition of a topic. ``cut`` is None if nothing before that was deleted."""

    first_offsets: tuple[int, ...] = ()
    cut: Cut | None = None
    archive: str = ""


def cut_of_history(keys: I64, times: I64) -> Cut:
    """Return the cut of a partition from its remaining events in offset order: the ids of their record keys, and their times."""
    order = np.argsort(keys, kind="stable")
    keys = keys[order]
    times = times[order]
    distinct, ranks = np.unique(times, return_inverse=True)
    shift = keys * len(distinct)
    disorder_ms = int((distinct[np.maximum.accumulate(ranks + shift) - shift] - times).max())
    first_times = times[np.unique(keys, return_index=True)[1]]
    deleted_until = int(first_times.max()) + disorder_ms
    return Cut(deleted_until, int(first_times.min()), deleted_until)


class ReachFinder:
    """Examines the records of one topic. Its methods raise a `FluvialError` if they cannot be read."""

    def __init__(
        self,
        settings: Settings,
        plan: TopicPlan,
        decoder: Decoder,
        deployed: Deployed,
        permanent_topics: Collection[str] = (),
    ) -> None:
        """``permanent_topics`` are those from which nothing is deleted during a rebuild."""
        self._permanent_topics = permanent_topics
        self._settings = settings
        self._plan = plan
        self._decoder = decoder
        self._log = deployed.log(plan.topic)
        self._checkpoints = deployed.checkpoints_of(plan.topic)

    async def find_reach(self, archive: str, check_history: CheckHistory) -> RebuildStart:
        """Return how far back the log reaches, and the ``archive`` (may be empty) where it leads into the log."""
        log = self._log
        topic = self._plan.topic
        if not any(log.first_offsets):
            return RebuildStart(log.first_offsets)
        archived = archived_ranges(archive, topic, log) if archive else {}
        hours = -1 if topic in self._permanent_topics else self._settings.kafka.retention_hours
        expiring = (
            self._settings.clients.now_ms() - hours * HOUR_MS + min(RETENTION_MARGIN_MS, hours * HOUR_MS // 10)
            if hours > 0
            else 0
        )
        async with TopicSource(self._settings.kafka, topic) as source:
            since = (await source.extent(expiring)).since
            in_log = {
                partition: (end if (record := since[partition]) is None else min(max(record[0], first), end), end)
                for partition, (first, end) in enumerate(zip(log.first_offsets, log.end_offsets, strict=True))
                if first and partition not in archived
            }
            bounds = [await self._examine(source, partition, *stretch) for partition, stretch in in_log.items()]
        for partition, (first, end) in archived.items():
            bounds += [await self._examine(ArchiveSource(archive, topic), partition, first, end)] if first else []
        starts = {partition: first for partition, (first, _) in (in_log | archived).items()}
        first_offsets = tuple(starts.get(partition, 0) for partition in range(len(log.first_offsets)))
        if not bounds:
            return RebuildStart(first_offsets, None, archive)
        certain = _combine([limit for limit, _ in bounds])
        cut = _combine([estimate for _, estimate in bounds])
        if cut != certain:
            newest = check_history(first_offsets, cut.deleted_until)
            cut = certain if newest is None else cut.until_at_least(min(newest, certain.deleted_until))
        return RebuildStart(first_offsets, cut, archive if archived else "")

    async def find_restart(self) -> int:
        """Return the time from which a topic that was created again has the events of all its keys."""
        stretches = zip(self._log.first_offsets, self._log.end_offsets, strict=True)
        self._checkpoints = {}
        async with TopicSource(self._settings.kafka, self._plan.topic) as source:
            bounds = [await self._examine(source, p, *at) for p, at in enumerate(stretches) if at[0] < at[1]]
        return max((estimate.deleted_until for _, estimate in bounds), default=self._settings.clients.now_ms())

    async def _examine(self, source: LogSource, partition: int, first: int, end: int) -> tuple[Cut, Cut]:
        """Return the certain cut before some records, and an earlier one if they are imported history."""
        limits = [self._settings.clients.now_ms()] if first == end else []
        record_keys = Interner()
        checkpoint = self._checkpoints.get(partition)
        # In a rekeyed topic, the partition's time is behind its events.
        if checkpoint and checkpoint.next_offset >= first and not self._plan.upstream:
            limits += [time for time in [checkpoint.values.get(NEWEST_MS)] if time is not None]
        keys = list[I64]()
        times = list[I64]()
        is_history = True
        batches: Any = source.read({partition: (first, end)})
        async with aclosing(batches):
            async for batch in batches:
                records = before_offset(batch.columns(), end)
                events = self._decoder.decode(records)
                event_times = events.longs(self._plan.event_time)
                rows = np.flatnonzero(events.ok & event_times.valid)
                ahead_ms = int(self._settings.worker.max_ahead_seconds * 1000)
                limits += (records.timestamp[:1] + ahead_ms).tolist()
                keys.append(record_keys.ids([records.key.take(rows)]) + 1)  # a null key has the id −1
                times.append(event_times.values[rows])
                if (records.timestamp[rows] - times[-1] < LIVE_MS).any() or sum(map(len, times)) > EXAMINED_EVENTS:
                    is_history = False
                    break
        limit = min(limits, default=self._settings.clients.now_ms())
        has_events = any(map(len, times))
        certain = Cut(limit, limit, limit + DAY_MS if has_events else limit)
        if not is_history or not has_events:
            return certain, certain
        cut = cut_of_history(np.concatenate(keys), np.concatenate(times))
        return certain, Cut(min(cut.deleted_until, limit), min(cut.baselines_from, limit), cut.baselines_until)


async def earliest_event(
    source: LogSource, stretches: Mapping[int, tuple[int, int]], decoder: Decoder, event_time: str, enough_ms: int
) -> int | None:
    """Return the least event time in some offset ranges, or the first one found that is at most ``enough_ms``.

    Raises:
        TransportError, ArchiveError, RegistryUnavailableError: the records cannot be read.
    """
    earliest = None
    batches: Any = source.read(stretches)
    async with aclosing(batches):
        async for batch in batches:
            events = decoder.decode(batch.columns())
            times = events.longs(event_time)
            if (is_event := events.ok & times.valid).any():
                least = int(times.values[is_event].min())
                earliest = least if earliest is None else min(earliest, least)
                if earliest <= enough_ms:
                    break
    return earliest


def _combine(cuts: list[Cut]) -> Cut:
    latest = max(cut.deleted_until for cut in cuts)
    baselines = [cut.baselines_from for cut in cuts if cut.baselines_from >= latest - DAY_MS]
    return Cut(latest, min([latest, *baselines]), max(cut.baselines_until for cut in cuts))
