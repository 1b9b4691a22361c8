"""How a command or service reaches its servers and reads the time.

The settings carry one `Clients`: whoever has the address of a server also has the means to connect to it, as with the
``KafkaClientSupplier`` in the configuration of Kafka Streams. Loaded settings have the real clients, and a simulation passes
its own with `Settings.with_clients`.
"""

import random
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

#: Takes the arguments of a real client, and returns a substitute. None selects the real one, so that this module imports no
#: driver, and each command only those that it uses.
Factory = Callable[..., Any] | None
ReadRanges = Callable[[Mapping[int, tuple[int, int | None]]], Iterator[Any]]


@dataclass(frozen=True, slots=True)
class Clients:
    """The clients, clocks and random numbers of a process.

    Each factory creates a substitute for one client, and is None for the real client. Only the function that is named beside a
    factory calls it; all other code calls that function.
    """

    # --- servers

    kafka_admin: Factory = None  # `admin_client`
    kafka_consumer: Factory = None  # `open_consumer`
    kafka_producer: Factory = None  # `open_producer`
    publisher: Factory = None  # `open_publisher`
    log_reader: Factory = None  # `open_log_reader`
    registry: Factory = None  # `open_registry`
    cassandra: Factory = None  # `fluvial.base.cassandra.connect`
    file_client: Factory = None  # `open_file_client`
    #: Replaces `batch_app`, which creates the Faust app of a worker or sink.
    app: Factory = None
    #: These replace three Kafka requests that use no driver: `request_description`, `request_protocols` and `request_deletion`.
    describe_group: Factory = None
    list_group_protocols: Factory = None
    delete_topics: Factory = None
    #: These replace a worker's reading of the checkpoint topics.
    read_checkpoints: ReadRanges | None = None
    read_segments: ReadRanges | None = None
    #: Replaces reading a batch from an offset of a partition, for views that are behind.
    read_batch: Callable[..., Awaitable[Any]] | None = None
    #: The names of the `BackgroundTasks` that do not run, because these clients cannot serve them.
    omitted_tasks: frozenset[str] = frozenset()

    # --- time and chance

    #: Monotonic seconds.
    clock: Callable[[], float] = time.monotonic
    #: The seconds since 1970.
    wall_clock: Callable[[], float] = time.time
    #: The seconds since 1970, for ``now()`` in views and the expiry of events. A simulation stops it, so that views come to rest.
    sql_clock: Callable[[], float] = time.time
    #: Blocks the calling thread for some seconds.
    sleep: Callable[[float], None] = time.sleep
    #: The CPU seconds of the calling thread.
    cpu_clock: Callable[[], float] = time.thread_time
    #: The CPU seconds of all threads.
    process_clock: Callable[[], float] = time.process_time
    #: The CPU seconds of the calling thread, as used to find slow views.
    view_clock: Callable[[], float] = time.thread_time
    #: Replaces `create_cpu_clock`, which returns a clock of the calling thread's CPU time that other threads can read.
    create_thread_clock: Callable[[], Callable[[], float]] | None = None
    rng: random.Random = random.SystemRandom()  # noqa: RUF009 -- it has no state
    #: Whether measured costs may decide what is due, and be stored. They differ between runs, so a seed would not repeat one.
    measures_costs: bool = True
    #: Whether threads run at the same time. If not, giving work to a second one gains nothing.
    has_parallel_threads: bool = True

    def now_ms(self) -> int:
        """Return the milliseconds since 1970."""
        return int(1000 * self.wall_clock() + 0.001)  # a whole millisecond may be slightly less as a float


DEFAULT_CLIENTS = Clients()
