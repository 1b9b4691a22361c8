"""Acknowledged records of a producer while some of three brokers fail, with other settings, wrong clocks and full disks.

Unless a test says otherwise, topics have three replicas and min.insync.replicas=2, and the producer uses acks=all. Afterwards,
the log must contain all acknowledged records once and in order.
"""

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial.base.transport.admin import MANY_TOPICS, KafkaAdmin, verify_topics
from fluvial.errors import TransportError
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import KafkaSettings
from support.transport import produce
from support.trials.report import SEED, Outcome
from support.trials.requests import LeaderOnlyWriter, Writer, compare_log
from support.trials.servers import (
    COMPILER,
    Quorum,
    fill_disk,
    has_new_leader,
    in_sync,
    leaders,
    placed_topic,
    wrong_clock,
)
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.faults]

BROKERS = (1, 2, 3)
HOUR = 3600


@pytest.fixture
def brokers(three_brokers: LocalCluster) -> Iterator[LocalCluster]:
    """Return the cluster; start stopped brokers again after the test."""
    yield three_brokers
    for broker in BROKERS:
        three_brokers.start_server(f"kafka-{broker}")


@pytest.fixture
def kafka(brokers: LocalCluster) -> KafkaSettings:
    return brokers.settings.kafka


@pytest.fixture
def rng() -> random.Random:
    """Return the seeded random generator of a trial."""
    return random.Random(SEED)


def finish(outcome: Outcome, kafka: KafkaSettings, topic: str, writer: Writer, **seen: object) -> None:
    """Compare the acknowledged records with the log, and fail the test if an invariant was violated."""
    found = compare_log(outcome, kafka, topic, writer.journal, **seen)
    outcome.violations += found.violations()
    outcome.require_invariants()


def is_described(admin: KafkaAdmin, topic: str) -> bool:
    """Return whether Kafka describes a topic within some seconds."""
    try:
        return topic in replace(admin, timeout_seconds=3.0).topic_shapes([topic])
    except TransportError:
        return False


def test_another_replica_becomes_leader_after_a_kill(
    brokers: LocalCluster, kafka: KafkaSettings, rng: random.Random
) -> None:
    active = Quorum(brokers).wait().node
    leader = rng.choice([b for b in BROKERS if b != active])
    outcome = Outcome(8, "SIGKILL the partition leader", faults=[f"kill kafka-{leader}, the leader"])
    with placed_topic(kafka, [[leader, *(b for b in BROKERS if b != leader)]]) as topic:
        with Writer(kafka, topic) as writer:
            time.sleep(rng.uniform(1.5, 3))
            started = time.monotonic()
            brokers.kill(f"kafka-{leader}")
            until(lambda: has_new_leader(kafka, topic, leader), 60, "another replica leads")
            moved = time.monotonic()
            time.sleep(rng.uniform(3, 5))
            gap = writer.journal.longest_gap(started, time.monotonic())
        brokers.start_server(f"kafka-{leader}")
        finish(outcome, kafka, topic, writer, longest_gap=round(gap, 2), new_leader_after=round(moved - started, 2))


def test_old_admin_clients_get_offsets_from_a_new_leader(brokers: LocalCluster, kafka: KafkaSettings) -> None:
    """One client asks while its cached leader and controller is down, the other when that broker is back as a follower."""
    during, after = KafkaAdmin.connect(kafka), KafkaAdmin.connect(kafka)
    with placed_topic(kafka, [[1, 2, 3]]) as topic:
        produce(kafka, topic, [b"event"] * 3)

        def end_offset(admin: KafkaAdmin) -> int:
            return admin.end_offsets([(topic, 0)])[topic, 0]

        assert end_offset(during) == end_offset(after) == 3
        # With KRaft, each response names a random broker as the controller.
        until(lambda: during.client.list_topics(topic, timeout=10).controller_id == 1, 60, "the client asks broker 1")
        brokers.kill("kafka-1")
        assert end_offset(during) == 3
        until(lambda: is_described(during, topic), 30, "another broker describes the topic")
        brokers.start_server("kafka-1")
        assert end_offset(after) == 3


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_starting_services_verify_their_topics_right_after_a_broker_has_failed(
    brokers: LocalCluster, kafka: KafkaSettings, fault: str
) -> None:
    """Until the quorum has fenced that broker, a third of the responses name it as the controller."""
    services = 20
    # This takes longest if the quorum must first elect another leader.
    server = f"kafka-{Quorum(brokers).wait().node}"
    with ExitStack() as stack, ThreadPoolExecutor(services) as pool:
        # Fewer topics are requested one by one, which hides the fault.
        expected = {stack.enter_context(placed_topic(kafka, [[1, 2, 3]])): 1 for _ in range(MANY_TOPICS)}
        topic_ids = verify_topics(kafka, expected)
        getattr(brokers, fault)(server)
        try:
            answers = [pool.submit(verify_topics, kafka, expected) for _ in range(services)]
            assert [answer.result() for answer in answers] == [topic_ids] * services
        finally:
            (brokers.start_server if fault == "kill" else brokers.resume)(server)


def test_another_controller_is_elected_after_a_kill(
    brokers: LocalCluster, kafka: KafkaSettings, rng: random.Random
) -> None:
    quorum = Quorum(brokers)
    before = quorum.wait()
    others = [b for b in BROKERS if b != before.node]
    rng.shuffle(others)
    outcome = Outcome(10, "SIGKILL the active KRaft controller", faults=[f"kill kafka-{before.node}"])
    # The controller's broker is a follower, so that the producer is affected by the controller and not by the leader.
    with placed_topic(kafka, [[*others, before.node]]) as topic:
        with Writer(kafka, topic) as writer:
            time.sleep(rng.uniform(1.5, 3))
            started = time.monotonic()
            brokers.kill(f"kafka-{before.node}")
            gone = time.monotonic()
            after = quorum.wait(after_epoch=before.epoch)
            elected = time.monotonic() - gone
            until(lambda: before.node not in in_sync(kafka, topic)[0], 60, "the broker is out of sync")
            shrunk = time.monotonic() - gone
            time.sleep(rng.uniform(2, 4))
            gap = writer.journal.longest_gap(started, time.monotonic())
        assert after.node != before.node
        outcome.recoveries.append(round(elected, 3))
        brokers.start_server(f"kafka-{before.node}")
        finish(
            outcome, kafka, topic, writer,
            longest_gap=round(gap, 3), elected_after=round(elected, 3), out_of_sync_after=round(shrunk, 2),
        )  # fmt: skip


@pytest.mark.parametrize("give_up_seconds", [120, 10])
def test_nothing_is_acknowledged_while_two_brokers_are_down(
    brokers: LocalCluster, kafka: KafkaSettings, rng: random.Random, give_up_seconds: int
) -> None:
    killed = rng.sample(BROKERS, 2)
    outcome = Outcome(9, f"SIGKILL 2 of 3 brokers, records given up after {give_up_seconds} s")
    with placed_topic(kafka, [[1, 2, 3], [2, 3, 1], [3, 1, 2]]) as topic:
        with Writer(kafka, topic, 3, give_up_seconds=give_up_seconds) as writer:
            time.sleep(rng.uniform(1.5, 3))
            for broker in killed:
                brokers.kill(f"kafka-{broker}")
                outcome.faults.append(f"kill kafka-{broker}")
                time.sleep(rng.uniform(0, 0.5))
            alone = time.monotonic() + 0.5
            time.sleep(rng.uniform(14, 18))
            back = time.monotonic()
            while_alone = writer.journal.acknowledged_between(alone, back)
            brokers.start_server(f"kafka-{killed[0]}")
            until(lambda: writer.journal.acknowledged_between(back, time.monotonic()), 60, "records are acknowledged")
            resumed = time.monotonic()
            time.sleep(3)
        brokers.start_server(f"kafka-{killed[1]}")
        if while_alone:
            outcome.violations.append(f"I1: {while_alone} records were acknowledged by one broker of three")
        finish(
            outcome, kafka, topic, writer, alone_for=round(back - alone, 1), acknowledged_while_alone=while_alone,
            acknowledging_after=round(resumed - back, 2),
        )  # fmt: skip


def test_late_responses_of_a_paused_leader_cause_no_duplicates(
    brokers: LocalCluster, kafka: KafkaSettings, rng: random.Random
) -> None:
    leader, held = rng.choice(BROKERS), rng.uniform(25, 35)
    outcome = Outcome(11, "SIGSTOP the leader", faults=[f"pause kafka-{leader}, the leader, for {held:.0f} s"])
    with placed_topic(kafka, [[leader, *(b for b in BROKERS if b != leader)]]) as topic:
        with Writer(kafka, topic) as writer:
            time.sleep(rng.uniform(1.5, 3))
            started = time.monotonic()
            brokers.pause(f"kafka-{leader}")
            time.sleep(held)
            brokers.resume(f"kafka-{leader}")
            time.sleep(rng.uniform(5, 8))
            gap = writer.journal.longest_gap(started, time.monotonic())
        finish(outcome, kafka, topic, writer, stopped_for=round(held, 1), longest_gap=round(gap, 2))


@pytest.mark.parametrize("acks", ["1", "all"])
def test_leader_is_killed_before_replication(brokers: LocalCluster, kafka: KafkaSettings, acks: str) -> None:
    """Pause the followers and then kill the leader: acks=1 loses acknowledged records, acks=all waits."""
    outcome = Outcome(
        8, f"SIGSTOP the followers, SIGKILL the leader, acks={acks}", faults=["pause kafka-2, kafka-3", "kill kafka-1"]
    )
    with placed_topic(kafka, [[1, 2, 3]]) as topic:
        with (Writer if acks == "all" else LeaderOnlyWriter)(kafka, topic) as writer:
            time.sleep(2)
            for follower in ("kafka-2", "kafka-3"):
                brokers.pause(follower)
            started = time.monotonic() + 0.2
            time.sleep(4)
            meanwhile = writer.journal.acknowledged_between(started, time.monotonic())
            brokers.kill("kafka-1")
            for follower in ("kafka-2", "kafka-3"):
                brokers.resume(follower)
            until(lambda: has_new_leader(kafka, topic, 1), 60, "a follower leads")
            time.sleep(4)
            gap = writer.journal.longest_gap(started, time.monotonic())
        brokers.start_server("kafka-1")
        found = compare_log(
            outcome, kafka, topic, writer.journal, acknowledged_meanwhile=meanwhile, longest_gap=round(gap, 2)
        )
        outcome.record()
    assert (found.missing > 0, meanwhile > 0) == (acks == "1", acks == "1")


@pytest.mark.parametrize("unclean", ["false", "true"])
def test_last_in_sync_replica_is_killed(brokers: LocalCluster, kafka: KafkaSettings, unclean: str) -> None:
    """With min.insync.replicas=1 the leader continues alone.

    After it is killed, the partition waits for it. With unclean leader election, it loses records instead.
    """
    outcome = Outcome(
        9, f"the last in sync dies, min.insync.replicas=1, unclean election {unclean}",
        faults=["kill kafka-2", "3 s later kill kafka-1", "start kafka-2", "20 s later kafka-1"],
    )  # fmt: skip
    settings = {"min.insync.replicas": "1", "unclean.leader.election.enable": unclean}
    with placed_topic(kafka, [[1, 2]], **settings) as topic:
        with Writer(kafka, topic) as writer:
            time.sleep(2)
            brokers.kill("kafka-2")
            until(lambda: in_sync(kafka, topic) == [[1]], 60, "only the leader is in sync")
            started = time.monotonic()
            time.sleep(3)
            killed = time.monotonic()
            brokers.kill("kafka-1")
            brokers.start_server("kafka-2")
            time.sleep(20)
            offline = leaders(kafka, topic) != [2]
            brokers.start_server("kafka-1")
            time.sleep(8)
            gap = writer.journal.longest_gap(killed, time.monotonic())
        found = compare_log(
            outcome, kafka, topic, writer.journal, replicas=2, offline=offline, longest_gap=round(gap, 2),
            acknowledged_alone=writer.journal.acknowledged_between(started, killed),
        )  # fmt: skip
        outcome.record()
    assert offline == (unclean == "false")
    assert (found.missing > 0) == (unclean == "true")


@pytest.mark.skipif(COMPILER is None, reason="needs a C compiler for the library that shifts the clock")
@pytest.mark.parametrize("seconds", [HOUR, -HOUR])
def test_clock_of_the_leader_is_wrong(
    brokers: LocalCluster, kafka: KafkaSettings, seconds: int, tmp_path: Path
) -> None:
    outcome = Outcome(
        16, f"clock of a broker {seconds // HOUR:+} h", faults=[f"clock of kafka-1 {seconds:+} s", "kill kafka-1"]
    )
    with wrong_clock(brokers, "kafka-1", seconds, tmp_path), placed_topic(kafka, [[1, 2, 3]]) as topic:
        until(lambda: in_sync(kafka, topic) == [[1, 2, 3]], 60, "all replicas are in sync")
        with Writer(kafka, topic) as writer:
            time.sleep(4)
            brokers.kill("kafka-1")
            until(lambda: has_new_leader(kafka, topic, 1), 60, "another replica leads")
            time.sleep(4)
        brokers.start_server("kafka-1")
        finish(outcome, kafka, topic, writer)


def test_disk_of_the_leader_is_full(brokers: LocalCluster, kafka: KafkaSettings) -> None:
    outcome = Outcome(17, "disk full at a broker", faults=["kafka-1's files grow no more"])
    with placed_topic(kafka, [[1, 2, 3]]) as topic:
        with Writer(kafka, topic) as writer:
            time.sleep(3)
            started = time.monotonic()
            fill_disk(brokers, "kafka-1")
            until(lambda: has_new_leader(kafka, topic, 1), 60, "another replica leads")
            until(lambda: not brokers.is_running("kafka-1"), 60, "the broker exits")
            time.sleep(5)
            gap = writer.journal.longest_gap(started, time.monotonic())
        brokers.start_server("kafka-1")
        finish(outcome, kafka, topic, writer, longest_gap=round(gap, 1))
