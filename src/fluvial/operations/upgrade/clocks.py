"""Reads from the checkpoints of pipelines how new the events are that Kafka has deleted. The functions block.

Up to release 0.6, pipelines ran without views. Their conversion into views needs this time to tell new events from repetitions of
deleted ones. It comes from a pipeline's time index if that exists, and otherwise from the "clocks" in its state: the newest event
times that it has seen.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.transport.admin import count_partitions
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import StoredCheckpoints, read_all_checkpoints, read_snapshots, read_topic

# The time index of a pipeline, from release 0.2 on. A slice has its first offset, its end, and the first and last event time.
_SLICES = "repairs.index.slices"
# The offsets without slices: the first one, the end, and a time that none of their events exceeds.
_BLANKS = "repairs.index.blanks"
# The first word of these arrays is the newest time that a pipeline has seen.
_WINDOW_CLOCKS = ("windows.partition", "windows.st")
# A step that copies events into another topic has rounded that time down.
_COPY_CLOCK = "time"
_COPY_STEP_MS = 10_000


def read_newest_times(settings: Settings, topic: str, end_offsets: Mapping[int, int]) -> dict[int, int]:
    """Return for some partitions a time that no event before their end offset exceeds, as far as the checkpoints tell.

    Raises:
        TransportError, CheckpointError: Kafka does not answer.
    """
    checkpoints = {
        stored.place: _select_clocks(stored)
        for stored in read_all_checkpoints(settings)
        if stored.place.topic == topic and stored.place.partition in end_offsets
    }
    name = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    everything = dict.fromkeys(range(count_partitions(settings.kafka, name)), (0, None))
    snapshots = read_snapshots(
        lambda _: read_topic(settings.kafka, name, everything), dict.fromkeys(checkpoints, 0), checkpoints
    )
    times: dict[int, int] = {}
    for place, loaded in snapshots.items():
        states = [component["arrays"] for component in loaded.snapshot["components"].values()]
        if (time_ms := _find_newest_time(states, end_offsets[place.partition])) is not None:
            times[place.partition] = max(time_ms, times.get(place.partition, time_ms))
    return times


def _select_clocks(stored: StoredCheckpoints) -> StoredCheckpoints:
    """Return the newest checkpoint of a partition without its other arrays, which can be large."""
    names = {_SLICES, _BLANKS, *_WINDOW_CLOCKS, _COPY_CLOCK}
    manifests = {}
    for listed in stored.complete()[:1]:
        arrays = {
            component: {name: array for name, array in own.items() if name in names}
            for component, own in listed.manifest.arrays.items()
        }
        manifests[listed.key] = replace(listed, manifest=replace(listed.manifest, arrays=arrays))
    return replace(stored, manifests=manifests)


def _find_newest_time(states: list[Mapping[str, Any]], end_offset: int) -> int | None:
    """Return the lowest bound that the states give for the event times before an offset, or None.

    Each index covers all events of the partition. A clock is less exact, because the remaining events have advanced it too.
    """
    bounds = []
    for arrays in (arrays for arrays in states if _SLICES in arrays):
        slices, blanks = (arrays[name].reshape(-1, 4) for name in (_SLICES, _BLANKS))
        times = np.concatenate([slices[slices[:, 0] < end_offset, 3], blanks[blanks[:, 0] < end_offset, 2]])
        bounds += [int(times.max())] if len(times) else []
    clocks = [int(arrays[name].flat[0]) for arrays in states for name in _WINDOW_CLOCKS if name in arrays]
    rounded_times = [int(arrays[_COPY_CLOCK][0]) for arrays in states if _COPY_CLOCK in arrays]
    clocks += [time_ms + _COPY_STEP_MS for time_ms in rounded_times if all(clock < time_ms for clock in clocks)]
    return min([*bounds, max(clocks)] if clocks else bounds, default=None)
