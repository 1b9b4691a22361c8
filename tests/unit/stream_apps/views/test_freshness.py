"""A view is complete through a moment only when copiers, workers and sinks have passed its records in turn."""

import asyncio
import random

import pytest

from fluvial.base.formats.division import Division
from fluvial.base.transport.groups import MAX_METADATA_BYTES, GroupPosition
from fluvial.stream_apps.views.freshness.positions import (
    MORE_VIEWS,
    ConfirmedPositions,
    ViewPosition,
    decode_positions,
    decode_table_digest,
    encode_positions,
)
from fluvial.stream_apps.views.freshness.tracking import FreshnessTracker, Offsets
from support.dataflows import plan

SHUFFLE_TOPIC = "fluvial.all-views.shuffle"


class Groups:
    """One partition of each topic. All have processed ten records, and epoch 5."""

    def __init__(self, select="SELECT count(*) AS n FROM readings"):
        self.tracker = FreshnessTracker(plan(select))
        self.ends = dict.fromkeys(["source", "readings", SHUFFLE_TOPIC, "fluvial.v"], 10)
        self.committed = dict(self.ends)
        self.positions = dict.fromkeys(["readings", SHUFFLE_TOPIC], ViewPosition(10, 5))
        self.is_copied = False

    def process(self, topic, epoch=0):
        self.committed[topic] = self.ends[topic]
        self.positions[topic] = ViewPosition(self.ends[topic], epoch)

    def observe(self, time_ms, rebuilding=()):
        metadata = {topic: encode_positions({"v": position}) for topic, position in self.positions.items()}
        topics = {
            topic: [GroupPosition(topic, 0, self.committed[topic], 0, end, metadata.get(topic, ""))]
            for topic, end in self.ends.items()
        }
        copiers = {"readings": topics["source"]} if self.is_copied else {}
        self.tracker.update(Offsets(time_ms, copiers, topics, topics, rebuilding))
        return self.tracker.freshness.complete_through, self.tracker.freshness.waiting_for


def test_moment_is_followed_through_each_service_although_records_keep_arriving():
    groups = Groups()
    groups.is_copied = True
    assert groups.observe(100) == (100, None)
    groups.ends["source"] += 1
    assert groups.observe(200) == (100, "the copier of source[0]")
    steps = [
        ("source", "readings", "the worker of readings[0]"),
        ("readings", SHUFFLE_TOPIC, f"the worker of {SHUFFLE_TOPIC}[0]"),
        (SHUFFLE_TOPIC, "fluvial.v", "the sink of fluvial.v[0]"),
    ]
    for time_ms, (topic, output, waiting_for) in enumerate(steps, 300):
        groups.process(topic, epoch=250)
        groups.ends[topic] += 1
        groups.ends[output] += 1
        assert groups.observe(time_ms) == (100, waiting_for)
    groups.process("fluvial.v")
    assert groups.observe(400) == (200, "the copier of source[0]")


@pytest.mark.parametrize("select", ["SELECT count(*) AS n FROM readings", "FROM readings"])
def test_stalled_view_has_the_time_of_its_last_epoch_which_ends_no_wait(select):
    groups = Groups(select)
    groups.ends["readings"] = groups.committed["readings"] = 11
    for time_ms in range(100, 200):
        assert groups.observe(time_ms) == (5, "the worker of readings[0]")
    assert groups.tracker.confirmed_ms == 0
    groups.process("readings", epoch=150)
    groups.process(SHUFFLE_TOPIC, epoch=150)
    assert groups.observe(200) == (200, None)


def test_the_cause_of_a_wait_names_tables_and_no_topics():
    groups = Groups()
    groups.ends["readings"] += 1
    groups.observe(100_000)
    assert groups.tracker.freshness.cause == "the worker of table readings"
    groups.process("readings", epoch=250)
    groups.observe(103_000)
    assert (groups.tracker.freshness.cause, groups.tracker.freshness.waited_seconds) == ("the worker", 3)
    groups.observe(900_000)
    assert groups.tracker.freshness.waited_seconds == 0


def test_routed_view_waits_for_the_router_and_then_for_its_packs():
    tracker = FreshnessTracker(plan("FROM readings").with_division(Division(1, 1)))

    def observe(time_ms, routed, packs, published):
        metadata = encode_positions({"v": ViewPosition(published, 5)})
        workers = {
            "readings.fluvial-tasks.1": [GroupPosition("readings.fluvial-tasks.1", 0, published, 0, packs, metadata)]
        }
        routers = {"readings": [GroupPosition("readings", 0, routed, 0, 10)]}
        tracker.update(Offsets(time_ms, {}, workers, {"fluvial.v": []}, routers=routers))
        return tracker.freshness.complete_through, tracker.freshness.waiting_for

    assert observe(100, routed=9, packs=3, published=3) == (None, "the router of readings[0]")
    assert observe(200, routed=10, packs=4, published=3) == (None, "the worker of readings.fluvial-tasks.1[0]")
    assert observe(300, routed=10, packs=4, published=4) == (300, None)


def test_view_that_is_rebuilt_left_out_or_not_provisioned_is_not_complete():
    groups = Groups()
    assert groups.observe(100, rebuilding={"v"}) == (None, "the end of `fluvial apply`")
    del groups.positions[SHUFFLE_TOPIC]
    assert groups.observe(200) == (None, f"a worker that runs it in {SHUFFLE_TOPIC}[0]")
    del groups.ends["fluvial.v"]
    assert groups.observe(300) == (None, "the missing topic fluvial.v")


@pytest.mark.parametrize("views", [1, 200, 5_000])
def test_positions_never_exceed_the_limit_of_a_commit(views):
    rng = random.Random(1)
    positions = {f"view_{rng.getrandbits(40):x}": ViewPosition(10**9 + rng.randrange(9), 10**12) for _ in range(views)}
    metadata = encode_positions(positions)
    assert len(metadata) <= MAX_METADATA_BYTES
    assert decode_positions(metadata).items() <= (positions | {MORE_VIEWS: (0, 0)}).items()
    assert len(decode_positions(metadata)) >= min(views, 200)


def test_views_that_do_not_fit_into_one_commit_take_turns():
    rng = random.Random(1)
    others = [f"view_{rng.getrandbits(40):x}" for _ in range(300)]
    commits = {"readings": ConfirmedPositions(), SHUFFLE_TOPIC: ConfirmedPositions()}
    commits["readings"].add(dict.fromkeys([*others, "v"], ViewPosition(10, 5)), [])
    commits[SHUFFLE_TOPIC].add(dict.fromkeys([*others[:150], "v", *others[150:]], ViewPosition(10, 5)), [])
    tracker = Groups().tracker
    sinks = {"fluvial.v": [GroupPosition("fluvial.v", 0, 10, 0, 10)]}
    for time_ms in range(100, 105):
        workers = {topic: [GroupPosition(topic, 0, 10, 0, 10, commits[topic].encode(1_024))] for topic in commits}
        assert all(len(position.metadata) <= 1_024 for [position] in workers.values())
        tracker.update(Offsets(time_ms, {}, workers, sinks))
    assert tracker.confirmed_ms == 104


@pytest.mark.parametrize("metadata", ["billing-7.prod", "views1::", "views1::c$ é"])
def test_metadata_of_other_tools_has_no_positions(metadata):
    assert decode_positions(metadata) == {}


async def test_position_is_only_committed_after_the_output_before_it():
    delivery = asyncio.Future()
    positions = ConfirmedPositions()
    positions.add({"v": ViewPosition(1, 0)}, [])
    positions.add({"v": ViewPosition(2, 0)}, [delivery])
    assert decode_positions(positions.encode()) == {"v": (1, 0)}
    delivery.set_result(None)
    assert decode_positions(positions.encode()) == {"v": (2, 0)}


@pytest.mark.parametrize("positions", [{}, {"v": ViewPosition(3, 4)}])
@pytest.mark.parametrize("table_digest", ["", "0123456789abcdef"])
def test_metadata_has_the_declaration_of_the_table(positions, table_digest):
    metadata = encode_positions(positions, table_digest)
    assert (decode_positions(metadata), decode_table_digest(metadata)) == (positions, table_digest)
