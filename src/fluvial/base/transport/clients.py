"""The Kafka clients, clocks and random numbers of a service. `fluvial.testing` injects simulated ones."""

import random
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from faust.types import TP

from fluvial.base.transport.app import BatchApp, batch_app
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.stall_clock import create_cpu_clock


@dataclass(frozen=True, slots=True)
class Clients:
    """The ``read_`` functions replace reading the checkpoint topics; ``cpu_clock`` has the CPU seconds of the thread."""

    app: Callable[..., BatchApp] = batch_app
    publisher: Callable[..., Publisher] = Publisher
    read_checkpoints: Callable[[Mapping[int, tuple[int, int | None]]], Iterator[Any]] | None = None
    clock: Callable[[], float] = time.monotonic
    cpu_clock: Callable[[], float] = time.thread_time
    rng: random.Random = random.SystemRandom()  # noqa: RUF009 -- it has no state
    read_segments: Callable[[Mapping[int, tuple[int, int | None]]], Iterator[Any]] | None = None
    is_simulated: bool = False
    #: The CPU seconds of all threads.
    process_clock: Callable[[], float] = time.process_time
    #: The `FileStorage` of a worker; None if Kafka holds the files.
    storage: Any = None
    #: The seconds since 1970.
    wall_clock: Callable[[], float] = time.time
    #: Like ``cpu_clock``, to find slow views.
    view_clock: Callable[[], float] = time.thread_time
    #: Replaces reading a batch from an offset of a partition, for views that are behind.
    read_batch: Callable[[TP, int], Awaitable[FetchedBatch]] | None = None
    #: Returns a clock with which other threads read the CPU time of the calling one.
    create_thread_clock: Callable[[], Callable[[], float]] = create_cpu_clock


DEFAULT_CLIENTS = Clients()
