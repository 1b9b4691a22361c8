"""Partitions are divided evenly, and few of them move when members join and leave."""

import random
from types import SimpleNamespace

from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor

from fluvial.base.transport.thread import StickyAssignor


def rebalance(members, topics):
    """Let the first member lead a rebalance, check the result, and return the owner of each partition."""
    cluster = SimpleNamespace(partitions_for_topic=lambda topic: set(range(topics[topic])))
    subscriptions = {name: member.metadata(topics) for name, member in members.items()}
    assigned = next(iter(members.values())).assign(cluster, subscriptions)
    for name, member in members.items():
        member.on_assignment(assigned[name])
    # The broker stores both in one record.
    assert sum(len(part.encode()) for part in [*subscriptions.values(), *assigned.values()]) < 1_000_000
    everything = sorted((t, p) for t, n in topics.items() for p in range(n))
    assert sorted(tp for a in assigned.values() for tp in a.partitions()) == everything
    for counted in (topics, *([t] for t in topics)):
        counts = [sum(len(ps) for t, ps in a.assignment if t in counted) for a in assigned.values()]
        assert max(counts) - min(counts) <= 1
    return {tp: name for name, a in assigned.items() for tp in a.partitions()}


def test_only_partitions_of_the_member_that_joins_or_leaves_move():
    rng, topics, members = random.Random(1), {"readings": 512}, {"first": StickyAssignor()}
    names = [f"worker-{i}" for i in range(59)]
    before = rebalance(members, topics)
    for name in rng.sample(names, 59) + rng.sample(names, 59):
        if members.pop(name, None) is None:
            members[name] = StickyAssignor()
        after = rebalance(members, topics)
        assert all(name in (before[tp], after[tp]) for tp in after if before[tp] != after[tp])
        before = after


def test_sixty_members_keep_most_partitions_of_many_topics():
    topics = {f"results-{i}": 512 for i in range(8)} | {"small": 4}
    members = {f"sink-{i}": StickyAssignor() for i in range(60)}
    before = rebalance(members, topics)
    assert rebalance(members, topics) == before
    del members["sink-7"]
    after = rebalance(members, topics)
    assert sum(before[tp] != after[tp] for tp in after) < 0.05 * len(after)


def test_each_joining_member_gets_tasks_and_narrow_result_topics():
    tasks = dict.fromkeys(["likes.fluvial-tasks.1", "users.fluvial-tasks.1", "fluvial.all-views.1.shuffle"], 4)
    results = {f"fluvial.view{number}": 1 for number in range(12)}
    for topics in (tasks, results):
        members = {}
        for name in "hgfedcba":
            members[name] = StickyAssignor()
            assert set(rebalance(members, topics).values()) == members.keys()


def test_member_that_missed_a_rebalance_shares_no_partition():
    members = {"a": StickyAssignor(), "b": StickyAssignor()}
    for name, member in members.items():
        rebalance({name: member}, {"readings": 4})
    assert sorted(rebalance(members, {"readings": 4}).values()) == ["a", "a", "b", "b"]


def test_members_with_the_default_assignor_can_lead_and_follow():
    members = {"new": StickyAssignor(), "old": RoundRobinPartitionAssignor}
    assert StickyAssignor.name == RoundRobinPartitionAssignor.name
    for order in (members, dict(reversed(members.items())), members):
        assert set(rebalance(order, {"readings": 4}).values()) == {"new", "old"}


def test_an_assignment_for_other_topics_is_stale():
    assignor = StickyAssignor()
    cluster = SimpleNamespace(partitions_for_topic=lambda topic: {0})
    for assignment in assignor.assign(cluster, dict.fromkeys("xyz", assignor.metadata(["a", "b"]))).values():
        assert not assignor.is_stale(assignment, {"a", "b"})
        assert assignor.is_stale(assignment, {"a"})
        assert assignor.is_stale(assignment, {"a", "b", "c"})
