"""The rows of the fault matrix that need only one Kafka broker and one Cassandra node."""

import itertools
import random
import signal
from collections.abc import Iterator

from confluent_kafka import Producer

from fluvial.base.transport.connection import librdkafka_config
from support.trials.checks import read_topic
from support.trials.load import Chunk, LoadPublisher, Shape
from support.trials.trial import SESSION_SECONDS, Scenario, ViewTrial

CHECKPOINT_FAILPOINTS = (
    "checkpoint.amid-chunks",
    "checkpoint.between-chunks-and-manifest",
    "checkpoint.between-manifest-and-clean-up",
)
WORKER_FAILPOINTS = (
    "worker.between-fold-and-publish",
    "worker.between-publish-and-ack",
    "publisher.before-delivery-report",
)
MANY_LATE = Shape(late=0.3, seconds=20.0)


def kill_workers(t: ViewTrial) -> None:
    """Kill one or all workers at random times."""
    for _ in range(t.rng.randint(2, 4)):
        t.wait(0.2, 3.0)
        for name in t.workers if t.rng.random() < 0.25 else [t.rng.choice(t.workers)]:
            t.kill(name)


def kill_at_failpoints(t: ViewTrial) -> None:
    """Kill a worker between folding, publishing and acknowledging."""
    _kill_at(t, t.workers, WORKER_FAILPOINTS)


def kill_sink_before_commit(t: ViewTrial) -> None:
    """Kill the sink after it has written rows and before it commits offsets; in half of the trials also at a random time."""
    _kill_at(t, [t.sink], ("sink.between-write-and-commit",))
    if t.rng.random() < 0.5:
        t.wait(0.2, 2.0)
        t.kill(t.sink)


def kill_during_checkpoint(t: ViewTrial) -> None:
    """Kill a worker while it writes a checkpoint."""
    _kill_at(t, t.workers, CHECKPOINT_FAILPOINTS)


def pause_past_session_timeout(t: ViewTrial) -> None:
    """Pause a worker until its partitions are reassigned, then resume it as a zombie."""
    t.wait(0.5, 3.0)
    name = t.rng.choice(t.workers)
    t.pause(name)
    t.allow_exit(name)  # a fenced static member may exit; it is started again below
    t.wait(SESSION_SECONDS + 2.0, SESSION_SECONDS + 8.0)
    t.resume(name)
    t.wait(4.0, 6.0)
    if not t.processes.is_running(name):
        t.start(name)
    else:
        t.processes.by_name[name].may_exit = False


def rolling_restart(t: ViewTrial) -> None:
    """Restart all processes one after the other under load."""
    order = [*t.workers, t.sink]
    t.rng.shuffle(order)
    for name in order:
        t.wait(0.2, 1.5)
        t.restart(name)


def rebalance_storm(t: ViewTrial) -> None:
    """Add and remove workers repeatedly."""
    for i in range(t.rng.randint(2, 4)):
        name = f"guest-{i}"
        t.add_worker(name)
        t.start(name)
        t.wait(4.0, 6.0)
        if t.rng.random() < 0.3:
            t.allow_exit(name)
            t.kill(name)
        else:
            t.stop(name, signal.SIGINT)


def pause_cassandra(t: ViewTrial) -> None:
    """Pause Cassandra, as a long garbage collection does: responses are late and writes are retried."""
    t.wait(0.5, 2.0)
    t.pause_server("cassandra-1", 15.0, 22.0)
    if t.rng.random() < 0.5:
        t.wait(0.0, 1.0)
        t.kill(t.sink)


def damage_checkpoints(t: ViewTrial) -> None:
    """Kill the workers and corrupt, truncate or empty their newest checkpoints, which they must then ignore."""
    for _ in range(t.rng.randint(1, 2)):
        t.wait(1.5, 3.0)
        for name in t.workers:
            t.kill(name)
        _damage_records(t, t.settings.kafka.topic(f"{t.settings.worker.group}.checkpoints"))
    t.wait(1.0, 2.0)
    t.kill(t.rng.choice(t.workers))


def process_bad_records(t: ViewTrial) -> None:
    """Kill a worker while a quarter of the records are bad."""
    t.wait(1.0, 4.0)
    t.kill(t.rng.choice(t.workers))


def publish_only_bad_records(t: ViewTrial) -> None:
    """Publish only bad records from some time on, as after a faulty deployment.

    The workers must pause, and continue after their limits for dead letters are raised.
    """
    if not t.wait_until(lambda: all("is paused" in t.processes.last_log_lines(name) for name in t.workers), 60):
        t.add_violation("I6: a worker continues although all records are bad")
        return
    for name in t.workers:
        t.allow_exit(name)
        t.kill(name)
    t.wait_until(lambda: not any(map(t.processes.is_running, t.workers)), 60)
    for name in t.workers:
        t.start(name, FLUVIAL_WORKER__DEAD_LETTER_RATIO="1", FLUVIAL_WORKER__DEAD_LETTER_RUN="1000000000")


def send_duplicates(t: ViewTrial) -> None:
    """Publish all records again and a part of them a third time, and kill a worker."""
    chunks = t.publisher.chunks
    others = [LoadPublisher(t.settings.kafka, c) for c in (chunks, list(_first_chunks(t.rng, chunks)))]
    for other in others:
        t.wait(0.2, 1.0)
        t.note("another producer")
        other.resume.set()
        other.start()
    t.wait(0.5, 3.0)
    t.kill(t.rng.choice(t.workers))
    for other in others:
        if not t.wait_until(lambda o=other: not o.is_alive(), 60):
            t.add_violation("I1: a producer does not finish")
        if other.error is not None:
            t.add_violation(f"I1: publishing failed: {other.error!r}")


def pause_registry(t: ViewTrial) -> None:
    """Pause the schema registry: only records with unknown schemas must wait."""
    t.wait(0.2, 1.0)
    t.pause_server("registry", 4.0, 12.0)


def disturb_network(t: ViewTrial) -> None:
    """Cut, delay, reset, half-close or refuse connections to Kafka, Cassandra or both."""
    for _ in range(t.rng.randint(3, 5)):
        t.wait(0.2, 2.0)
        names = [t.rng.choice(sorted(t.proxies))] if t.rng.random() < 0.7 else sorted(t.proxies)
        t.disturb(names, t.rng.choice(("cut", "delay", "reset", "half_close", "refuse")), 0.5, 5.0)


ROWS: dict[str, Scenario] = {
    "1": Scenario(1, "SIGKILL a worker at random moments", kill_workers),
    "1b": Scenario(1, "SIGKILL a worker between folding, publishing and acknowledging", kill_at_failpoints),
    "2": Scenario(2, "SIGKILL between Cassandra's acknowledgement and the offset commit", kill_sink_before_commit),
    "3": Scenario(3, "SIGKILL in the middle of a checkpoint", kill_during_checkpoint),
    "4": Scenario(4, "SIGSTOP a worker past its session, then SIGCONT", pause_past_session_timeout, Shape(seconds=20.0)),
    "5": Scenario(5, "rolling restart with SIGTERM under load", rolling_restart, Shape(seconds=15.0)),
    "6": Scenario(6, "rebalance storm", rebalance_storm, Shape(seconds=20.0)),
    "14": Scenario(14, "Cassandra stands still for 20 s", pause_cassandra, recovery_seconds=60.0),
    "15": Scenario(15, "cuts, delays and resets", disturb_network, Shape(seconds=15.0), posts=0.2, proxied=True),
    "18": Scenario(18, "damaged checkpoints", damage_checkpoints),
    "19": Scenario(19, "a quarter is poison", process_bad_records, Shape(poison=0.25)),
    "20": Scenario(
        20, "all is poison", publish_only_bad_records, Shape(good=0.4), posts=0.0,
        environment={"FLUVIAL_WORKER__DEAD_LETTER_RUN": "200"},
    ),
    "21": Scenario(21, "everything is sent three times, by several producers", send_duplicates, Shape(events=3000, times_sent=3)),
    "23": Scenario(23, "the registry is away", pause_registry),
    "25": Scenario(25, "30 % are late; SIGKILL a worker", kill_workers, MANY_LATE, posts=1.0),
    "26": Scenario(26, "30 % are late; SIGSTOP a worker past its session", pause_past_session_timeout, MANY_LATE, posts=1.0),
    "27": Scenario(27, "30 % are late; rebalance storm", rebalance_storm, MANY_LATE, posts=1.0),
}  # fmt: skip


def _kill_at(t: ViewTrial, names: list[str], failpoints: tuple[str, ...]) -> None:
    for _ in range(t.rng.randint(1, 2)):
        name = t.rng.choice(names)
        t.restart(name, f"{t.rng.choice(failpoints)}=kill@{t.rng.randint(1, 4)}")
        t.wait_for_exit(name, 15.0)


def _damage_records(t: ViewTrial, topic: str) -> None:
    newest = {m.key: m for m in read_topic(t.settings.kafka, topic) if m.key}
    records = [m for m in newest.values() if m.value]
    if not records:
        return
    producer = Producer(librdkafka_config(t.settings.kafka))
    for m in t.rng.sample(records, min(len(records), t.rng.randint(1, 6))):
        assert m.value is not None
        producer.produce(topic, _damaged(t.rng, m.value), m.key, partition=m.partition)
        t.note(f"damage {m.key!r}")
    assert producer.flush(30) == 0


def _damaged(rng: random.Random, value: bytes) -> bytes:
    at = rng.randrange(len(value))
    return rng.choice((value[:at] + bytes([value[at] ^ (1 << rng.randrange(8))]) + value[at + 1 :], value[:at], b""))


def _first_chunks(rng: random.Random, chunks: list[Chunk]) -> Iterator[Chunk]:
    yield from itertools.islice(chunks, rng.randrange(len(chunks)))
