"""Send numbered requests to Kafka and Cassandra at a constant rate, and record when each is acknowledged or refused."""

import asyncio
import itertools
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Self

from cassandra import ConsistencyLevel, DriverException
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile, NoHostAvailable
from cassandra.concurrent import execute_concurrent_with_args
from cassandra.policies import FallthroughRetryPolicy, WhiteListRoundRobinPolicy
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from fluvial.base.cassandra import PROTOCOL_VERSION, Purpose, close, connect, connected
from fluvial.base.transport.bulk import BulkPublisher
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import FluvialError
from fluvial.operations.cluster.servers.cassandra import NODE_HOSTS
from fluvial.settings import CassandraSettings, Consistency, KafkaSettings
from support.trials.checks import read_topic
from support.trials.report import Outcome
from support.trials.servers import whole
from support.waiting import until

PURPOSES: tuple[Purpose, ...] = ("write", "read")
# Requests per second. Until a dead node is known to be down, a request at ALL occupies one of a coordinator's 128 threads
# for up to 10 s. Many of them would stall the other levels too.
RATES: dict[Consistency, float] = {"ONE": 25.0, "LOCAL_QUORUM": 25.0, "ALL": 2.0}
KEYS = 1000
TIMEOUT_SECONDS = 5.0
LONG_TIMEOUT_SECONDS = 60.0
HINTED_HANDOFF_SECONDS = 120.0
KEYSPACE = "trial"
INSERT = f"INSERT INTO {KEYSPACE}.rows (key, value) VALUES (?, ?) USING TIMESTAMP ?"
SELECT = f"SELECT value FROM {KEYSPACE}.rows WHERE key = ?"
SCHEMA = (
    f"CREATE KEYSPACE IF NOT EXISTS {KEYSPACE} WITH replication = "
    "{'class': 'NetworkTopologyStrategy', 'replication_factor': 3}",
    f"CREATE TABLE IF NOT EXISTS {KEYSPACE}.rows (key text PRIMARY KEY, value bigint)",
)


@dataclass
class Journal:
    """The times (monotonic seconds) by request number. Requests neither acknowledged nor refused are in flight."""

    sent: dict[int, float] = field(default_factory=dict)
    acknowledged: dict[int, float] = field(default_factory=dict)
    refused: dict[int, tuple[float, str]] = field(default_factory=dict)

    def acknowledged_between(self, begin: float, end: float) -> int:
        """Count the acknowledgements in a time range."""
        return sum(begin <= at < end for at in list(self.acknowledged.values()))

    def longest_gap(self, begin: float, end: float) -> float:
        """Return the longest time without an acknowledgement, in seconds."""
        times = [begin, *sorted(at for at in list(self.acknowledged.values()) if begin < at < end), end]
        return max(b - a for a, b in itertools.pairwise(times))

    def errors(self) -> dict[str, int]:
        """Count the refused requests by error name."""
        return dict(Counter(name for _, name in self.refused.values()))


class NumberedRequests:
    """Context manager that sends numbered requests at a constant rate."""

    def __init__(self, rate: float) -> None:
        self.journal = Journal()
        self._rate = rate
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        self.finish()

    def _run(self) -> None:
        started, number = time.monotonic(), 0
        while not self._stopped.is_set():
            while number < int((time.monotonic() - started) * self._rate):
                self.journal.sent[number] = time.monotonic()
                try:
                    self.send(number)
                except Exception as e:
                    self.refuse(number, e)
                number += 1
            self.pause()

    def acknowledge(self, number: int) -> None:
        """Record the acknowledgement of a request."""
        self.journal.acknowledged[number] = time.monotonic()

    def refuse(self, number: int, error: Exception | KafkaError) -> None:
        """Record the error of a request."""
        kafka = error.args[0] if isinstance(error, KafkaException) else error
        name = kafka.name() if isinstance(kafka, KafkaError) else type(error).__name__
        self.journal.refused[number] = (time.monotonic(), name)

    def send(self, number: int) -> None:
        """Send a request without waiting for the response."""
        raise NotImplementedError

    def pause(self) -> None:
        """Wait for some milliseconds."""
        time.sleep(0.005)

    def finish(self) -> None:
        """Wait for the last responses and disconnect."""
        raise NotImplementedError


class Writer(NumberedRequests):
    """Publishes records to each partition in turn. A record without an acknowledgement after ``give_up_seconds`` is refused."""

    def __init__(
        self,
        kafka: KafkaSettings,
        topic: str,
        partitions: int = 1,
        *,
        rate: float = 500.0,
        give_up_seconds: float = 120.0,
    ) -> None:
        super().__init__(rate)
        self._topic, self._partitions = topic, partitions
        self._loop = asyncio.new_event_loop()
        self._publisher = BulkPublisher(kafka, timeout_seconds=give_up_seconds)
        self._loop.run_until_complete(self._publisher.__aenter__())

    def send(self, number: int) -> None:
        """Publish a record; after a fatal error, a publisher accepts none."""

        def settled(outcome: asyncio.Future[None]) -> None:
            error = outcome.exception()
            self.refuse(number, error) if isinstance(error, Exception) else self.acknowledge(number)

        record = ProducerRecord(None, b"%d" % number, partition=number % self._partitions)
        delivery = self._loop.run_until_complete(self._publisher.publish_records(self._topic, [record]))
        delivery.awaited = True
        delivery.future.add_done_callback(settled)

    def pause(self) -> None:
        """Let the publisher work."""
        self._loop.run_until_complete(asyncio.sleep(0.005))

    def finish(self) -> None:
        """Wait until every record is acknowledged or refused."""
        self._loop.run_until_complete(self._publisher.__aexit__(None, None, None))
        self._loop.run_until_complete(self._loop.shutdown_default_executor())
        self._loop.close()


class LeaderOnlyWriter(NumberedRequests):
    """Produces records to one partition with acks=1, which fluvial never does."""

    def __init__(self, kafka: KafkaSettings, topic: str) -> None:
        super().__init__(rate=500.0)
        self._topic = topic
        options = {"acks": "1", "linger.ms": 2, "socket.timeout.ms": 10_000, "reconnect.backoff.max.ms": 1000}
        self._producer = Producer(librdkafka_config(kafka) | options | {"log_level": 0})

    def send(self, number: int) -> None:
        """Produce a record."""

        def delivered(error: KafkaError | None, _: Message) -> None:
            self.acknowledge(number) if error is None else self.refuse(number, error)

        self._producer.produce(self._topic, b"%d" % number, partition=0, on_delivery=delivered)

    def pause(self) -> None:
        """Handle delivery reports."""
        self._producer.poll(0.002)

    def finish(self) -> None:
        """Wait until every record is acknowledged or refused."""
        self._producer.flush(180)


@dataclass(frozen=True)
class Comparison:
    """Differences between a journal and the log. ``missing`` records were acknowledged but are not in the log."""

    missing: int
    repeated: int
    out_of_order: int

    def violations(self) -> list[str]:
        """Return violations of what acks=all and idempotence guarantee."""
        counts = {
            "I1: acknowledged but not in the log": self.missing,
            "I1: in the log twice": self.repeated,
            "I5: out of order": self.out_of_order,
        }
        return [f"{what}: {n} records" for what, n in counts.items() if n]


def compare_log(
    outcome: Outcome, kafka: KafkaSettings, topic: str, journal: Journal, *, replicas: int = 3, **seen: object
) -> Comparison:
    """Wait until all replicas are in sync, and compare the acknowledged records with the log."""
    until(lambda: whole(kafka, topic, replicas), 90, "all replicas are in sync")
    log: dict[int, list[int]] = {}
    for m in read_topic(kafka, topic):
        log.setdefault(m.partition, []).append(int(m.value or b""))
    counts = Counter(itertools.chain.from_iterable(log.values()))
    found = Comparison(
        missing=len(journal.acknowledged.keys() - counts.keys()),
        repeated=sum(n > 1 for n in counts.values()),
        out_of_order=sum(a > b for numbers in log.values() for a, b in itertools.pairwise(numbers)),
    )
    outcome.events = len(journal.acknowledged)
    outcome.seen = {
        "sent": len(journal.sent), "acknowledged": len(journal.acknowledged), "refused": journal.errors(),
        "logged": len(counts), "missing": found.missing, "repeated": found.repeated, **seen,
    }  # fmt: skip
    return found


@dataclass(frozen=True)
class Rows:
    """The rows of one trial in a shared table. Their keys begin with ``run``."""

    cassandra: CassandraSettings
    run: str

    def key(self, name: str | int) -> str:
        return f"{self.run}-{name}"

    def write(self, level: str, keys: Sequence[int], value: int, hosts: Sequence[str] = NODE_HOSTS[:3]) -> int:
        """Write ``value`` to each key with ``hosts`` as coordinators. Return the number of acknowledged writes."""
        with self._session_with(hosts, level) as session:
            statement = session.prepare(INSERT)
            rows = [(self.key(k), value, value + 1) for k in keys]
            return sum(r.success for r in execute_concurrent_with_args(session, statement, rows, concurrency=50))

    def missing(self, level: Consistency, keys: Sequence[str]) -> int:
        """Count the keys that a read at this consistency level does not find."""
        settings = self.cassandra.model_copy(update={"read_consistency": level})
        with connected(settings, "read") as session:
            return sum(found is None for found in _values(session, keys))

    def older_at(self, host: str, level: str, keys: Sequence[int], value: int) -> int:
        """Count the keys for which the coordinator ``host`` returns no value or one older than ``value``."""
        with self._session_with([host], level) as session:
            found = _values(session, [self.key(k) for k in keys])
        return sum(v is None or v < value for v in found)

    def refused_at(self, host: str, level: str, keys: Sequence[int]) -> int:
        """Count the reads that fail with ``host`` as coordinator."""
        with self._session_with([host], level) as session:
            results = execute_concurrent_with_args(
                session, session.prepare(SELECT), [(self.key(k),) for k in keys], raise_on_first_error=False
            )
            return sum(not r.success for r in results)

    @contextmanager
    def _session_with(self, hosts: Sequence[str], level: str) -> Iterator[Any]:
        """Yield a session that uses only ``hosts`` as coordinators and does not retry."""
        profile = ExecutionProfile(
            WhiteListRoundRobinPolicy(hosts),
            FallthroughRetryPolicy(),
            ConsistencyLevel.name_to_value[level],
            request_timeout=LONG_TIMEOUT_SECONDS,
        )
        cluster = Cluster(
            hosts,
            self.cassandra.port,
            protocol_version=PROTOCOL_VERSION,
            connect_timeout=LONG_TIMEOUT_SECONDS,
            control_connection_timeout=LONG_TIMEOUT_SECONDS,
            execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        )
        try:
            yield cluster.connect()
        finally:
            cluster.shutdown()


def _values(session: Any, keys: Sequence[str]) -> list[int | None]:
    results = execute_concurrent_with_args(session, session.prepare(SELECT), [(k,) for k in keys], concurrency=50)
    rows = [result.result_or_exc.one() for result in results]
    return [None if row is None else row.value for row in rows]


def prepare_rows(cassandra: CassandraSettings) -> Rows:
    """Create the table if necessary, and write `KEYS` rows to all replicas. Retry, because nodes may still be starting."""
    rows = Rows(cassandra.model_copy(update={"request_timeout_seconds": LONG_TIMEOUT_SECONDS}), uuid.uuid4().hex[:8])

    def prepared() -> bool:
        try:
            with connected(rows.cassandra, "write") as session:
                for statement in SCHEMA:
                    session.execute(statement)
            return rows.write("ALL", range(KEYS), 0) == KEYS
        except DriverException, NoHostAvailable, FluvialError:
            return False

    until(prepared, 180, "all replicas have the rows")
    return rows


class RequestLoop(NumberedRequests):
    """Writes new rows (``purpose`` "write") or reads existing ones, with the sessions of `fluvial.base.cassandra`.

    Requests time out after 5 s and are not retried, so that the journal has the result of each single request.
    """

    def __init__(self, rows: Rows, purpose: Purpose, level: Consistency) -> None:
        super().__init__(RATES[level])
        self._rows, self.purpose, self.level = rows, purpose, level
        settings = rows.cassandra.model_copy(update={"write_consistency": level, "read_consistency": level})
        self._session = connect(settings, purpose)
        self._statement = self._session.prepare(INSERT if purpose == "write" else SELECT)
        self._statement.is_idempotent = True

    @property
    def name(self) -> str:
        """Return a name such as ``write at ONE``."""
        return f"{self.purpose} at {self.level}"

    def missing(self) -> int:
        """Count the acknowledged rows that a read at quorum does not find.

        A quorum need not include the one replica that has acknowledged a write at ONE, so such rows get time to reach another.
        """
        keys = [self._rows.key(f"{self.level}-{n}") for n in self.journal.acknowledged]
        if self.level == "ONE":
            with suppress(AssertionError):  # the caller reports the rows that are still missing
                until(lambda: self._rows.missing("LOCAL_QUORUM", keys) == 0, HINTED_HANDOFF_SECONDS)
        return self._rows.missing("LOCAL_QUORUM", keys)

    def send(self, number: int) -> None:
        """Write or read a row."""
        write = (self._rows.key(f"{self.level}-{number}"), number, number + 1)
        values = write if self.purpose == "write" else (self._rows.key(number % KEYS),)
        self._session.execute_async(self._statement, values, timeout=TIMEOUT_SECONDS).add_callbacks(
            lambda _: self.acknowledge(number), lambda error: self.refuse(number, error)
        )

    def finish(self) -> None:
        """Wait until the last requests have timed out."""
        j = self.journal
        until(lambda: len(j.acknowledged) + len(j.refused) >= len(j.sent), 15, "every request has a result")
        close(self._session)


@contextmanager
def request_loops(rows: Rows) -> Iterator[list[RequestLoop]]:
    """Read and write concurrently at all consistency levels."""
    with ExitStack() as stack:
        yield [stack.enter_context(RequestLoop(rows, purpose, level)) for purpose in PURPOSES for level in RATES]


def during(loops: Sequence[RequestLoop], begin: float, end: float) -> dict[str, dict[str, object]]:
    """Return the results of each loop's requests that were sent in a time range."""
    seen: dict[str, dict[str, object]] = {}
    for loop in loops:
        j = loop.journal
        numbers = [n for n, at in j.sent.copy().items() if begin <= at < end]
        errors: dict[str, int] = {}
        for n in numbers:
            if n in j.refused:
                errors[j.refused[n][1]] = errors.get(j.refused[n][1], 0) + 1
        waits = sorted(j.acknowledged[n] - j.sent[n] for n in numbers if n in j.acknowledged)
        seen[loop.name] = {
            "asked": len(numbers),
            "answered": len(waits),
            "errors": errors,
            "longest_gap": round(j.longest_gap(begin, end), 3),
            "longest_wait": round(waits[-1], 3) if waits else None,
        }
    return seen
