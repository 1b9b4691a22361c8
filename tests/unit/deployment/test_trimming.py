"""Trimming stops at the first record that anybody may need, and deletes nothing if it cannot know that record."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError

from fluvial.base.formats.division import Division
from fluvial.base.transport import group_kinds
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment import trimming
from fluvial.errors import TransportError
from fluvial.services import trimming as trimming_task
from fluvial.settings import Clients, Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic

PLACE = ("meters", 0)
WORKERS = Settings().worker.group


def checkpoints_at(*offsets_by_component, generation=0, topic_id="id"):
    """Return the checkpoints of the partition, one for each mapping."""
    manifests = []
    for offsets in offsets_by_component:
        components = {name: {"next_offset": offset} for name, offset in offsets.items()}
        manifests.append(Mock(manifest=Mock(values={"topic_id": topic_id, "components": components})))
    return Mock(place=StateId(*PLACE, generation), complete=lambda: manifests)


def tasks_at(division, origin_offsets, origin_id="id"):
    """Return the checkpoints of some tasks, each of which has passed an offset of the partition."""
    tasks = [checkpoints_at({"table:meters": 9}) for _ in origin_offsets]
    for task, stored in enumerate(tasks):
        stored.place = StateId(f"meters.fluvial-tasks.{division}", task, 0)
        component = stored.complete()[0].manifest.values["components"]["table:meters"]
        component["history"] = {"origin_offsets": [origin_offsets[task]], "origin_id": origin_id}
    return tasks


class Brokers:
    """A partition of 100 records, of which 80 are old and 90 are stored. The other attributes are by group."""

    def __init__(self, monkeypatch):
        self.commits = {WORKERS: {PLACE: 100}, "unrelated": {}}
        self.checkpoints = {WORKERS: [checkpoints_at({"table:meters": 90})]}
        self.rebuilding = set()
        self.primary_key = ["id"]
        self.division = Division()
        self.protocols = {}
        self.share_offsets = {}
        self.listing_error = 0
        self.offsets_partition = SimpleNamespace(id=7, leader=1)
        self.requests = {
            "find_partition_counts": Mock(side_effect=self._count_partitions),
            "first_offsets": Mock(side_effect=lambda places: dict.fromkeys(places, 0)),
            "end_offsets": Mock(side_effect=lambda places: dict.fromkeys(places, 100)),
            "first_since": Mock(side_effect=lambda places: dict.fromkeys(places, (80, 0))),
            "topic_ids": Mock(return_value={"meters": "id"}),
            "list_group_protocols": Mock(side_effect=self._list_group_protocols),
            "read_share_offsets": Mock(side_effect=lambda group, places: self.share_offsets[group]),
        }
        self.admin = Mock(**self.requests)
        monkeypatch.setattr(KafkaAdmin, "connect", lambda kafka: self.admin)
        monkeypatch.setattr(group_kinds, "ask_broker", self._list_own_groups)
        readers = {
            "CommittedOffsets": lambda kafka, group: Mock(read=lambda *_: self.commits[group]),
            "read_all_checkpoints": lambda settings: self.checkpoints[settings.worker.group],
            "read_deployment": self._read_deployment,
        }
        for name, read in readers.items():
            self.requests[name] = Mock(side_effect=read)
            monkeypatch.setattr(trimming, name, self.requests[name])

    def _count_partitions(self, topics):
        return dict.fromkeys({"meters", *map(checkpoint_topic, self.checkpoints)}.intersection(topics), 1)

    def _list_own_groups(self, kafka, address, request, timeout_seconds):
        """The second broker coordinates all groups but the first."""
        groups = [(group, self.protocols.get(group, "consumer")) for group in self.commits]
        groups += [(group, "share") for group in self.share_offsets]
        return Mock(error_code=self.listing_error, groups=groups[:1] if address == ("broker", 1) else groups[1:])

    def _list_group_protocols(self):
        client = Mock()
        client.list_topics().topics = {"__consumer_offsets": Mock(partitions={7: self.offsets_partition})}
        client.list_topics().brokers = {number: Mock(host="broker", port=number) for number in (1, 2)}
        return KafkaAdmin(client, "", kafka=Settings().kafka).list_group_protocols()

    def _read_deployment(self, settings):
        rebuilds = {"v": Mock(is_unfinished=settings.worker.group in self.rebuilding)}
        return Mock(division=self.division, rebuilds=rebuilds, is_removed="removed".__eq__)

    def trim(self):
        """Return the first remaining offset."""
        step = Mock(table=Mock(primary_key=self.primary_key))
        plan = Mock(topic="meters", origin_topic="meters", tables=[step], kept_dead_letter_topics=set())
        trimming.trim_topics(Settings(), [plan], 0)
        return self.admin.delete_records_before.call_args.args[0][PLACE]

    def assert_refusal(self, reason):
        with pytest.raises(TransportError, match=reason):
            self.trim()
        self.admin.delete_records_before.assert_not_called()


@pytest.fixture
def brokers(monkeypatch):
    return Brokers(monkeypatch)


@pytest.mark.parametrize(
    ("offsets", "origin_id", "expected"), [([70, 60], "id", 60), ([70], "id", 0), ([70, 60], "old", 0)]
)
@pytest.mark.parametrize("group", [WORKERS, "other-workers"])
@pytest.mark.parametrize("commit", [5, 100], ids=["outdated", "routed"])
def test_routed_topic_keeps_what_any_task_has_not_stored(brokers, group, commit, offsets, origin_id, expected):
    brokers.division = Division(2, 2)
    brokers.commits[f"{group}.router.meters.fluvial-tasks.1"] = {PLACE: commit}
    brokers.checkpoints[WORKERS] = tasks_at(2, [90, 90])
    brokers.checkpoints[group] = tasks_at(2, offsets, origin_id)

    assert brokers.trim() == expected


CHECKPOINTS = {
    "beyond the old records": ([checkpoints_at({"table:meters": 90})], 80),
    "behind the commit": ([checkpoints_at({"table:meters": 50})], 50),
    "paused view": ([checkpoints_at({"table:meters": 90, "v": 30})], 30),
    "previous one": ([checkpoints_at({"table:meters": 70}, {"table:meters": 60})], 60),
    "none": ([], 0),
    "incomplete": ([checkpoints_at()], 0),
    "removed view": ([checkpoints_at({"table:meters": 70, "removed": 30})], 70),
    "of a replaced topic": ([checkpoints_at({"table:meters": 90}, topic_id="former")], 0),
    "of a former generation": ([checkpoints_at(generation=1), checkpoints_at({"table:meters": 90})], 0),
}


@pytest.mark.parametrize("group", [WORKERS, "other-workers"])
@pytest.mark.parametrize("case", CHECKPOINTS)
@pytest.mark.parametrize("primary_key", [[], ["id"]])
def test_records_stay_from_where_workers_would_recover(brokers, group, case, primary_key):
    brokers.primary_key = primary_key
    brokers.commits[group] = {PLACE: 100}
    brokers.checkpoints[group], first_offset = CHECKPOINTS[case]
    assert brokers.trim() == first_offset


@pytest.mark.parametrize("group", [WORKERS, "other-workers"])
def test_all_records_stay_during_a_rebuild(brokers, group):
    brokers.commits[group] = {PLACE: 100}
    brokers.checkpoints[group] = brokers.checkpoints[WORKERS]
    brokers.rebuilding.add(group)
    assert brokers.trim() == 0


@pytest.mark.parametrize(("group", "expected"), [(WORKERS, 0), ("other-workers", 70)])
def test_a_checkpoint_without_the_own_table_releases_nothing(brokers, group, expected):
    brokers.commits[group] = {PLACE: 100}
    brokers.checkpoints[group] = [checkpoints_at({"minutes": 70})]
    assert brokers.trim() == expected


@pytest.mark.parametrize(("offsets", "expected"), [({"minutes": 20}, 20), ({"minutes": 70}, 60), ({"removed": 5}, 60)])
def test_routed_topic_keeps_what_an_earlier_release_has_not_read(brokers, offsets, expected):
    brokers.division = Division(1, 1)
    brokers.checkpoints[WORKERS] = [*tasks_at(1, [60]), checkpoints_at(offsets)]
    assert brokers.trim() == expected


def test_workers_that_have_dropped_the_table_keep_nothing(brokers):
    brokers.commits["other-workers"] = {PLACE: 10}
    brokers.checkpoints["other-workers"] = [Mock(place=StateId("another-table", 0, 0))]
    assert brokers.trim() == 80


def test_other_applications_keep_no_old_events(brokers):
    brokers.primary_key = []
    brokers.commits["billing"] = {PLACE: 10}
    brokers.share_offsets["queue"] = {PLACE: 10}
    assert brokers.trim() == 80


def test_slowest_group_decides(brokers):
    brokers.commits |= {"billing": {PLACE: 10}, "search": {PLACE: 40}}
    assert brokers.trim() == 10


@pytest.mark.parametrize("protocol", ["streams", "connect", ""])
def test_groups_of_any_protocol_keep_their_records(brokers, protocol):
    brokers.commits["billing"] = {PLACE: 10}
    brokers.protocols["billing"] = protocol
    assert brokers.trim() == 10


def test_share_groups_keep_their_records(brokers):
    brokers.share_offsets = {"billing": {PLACE: 10}, "of-other-topics": {}}
    assert brokers.trim() == 10


def test_workers_of_other_topics_keep_nothing(brokers):
    brokers.checkpoints["unrelated"] = []
    assert brokers.trim() == 80


def test_nothing_is_deleted_if_any_request_fails(brokers, monkeypatch):
    brokers.commits["reader"] = {PLACE: 100}
    brokers.share_offsets["queue"] = {PLACE: 100}
    for name, request in brokers.requests.items():
        with monkeypatch.context() as patch:
            patch.setattr(request, "side_effect", TransportError(name))
            brokers.assert_refusal(name)


def test_nothing_is_deleted_if_a_broker_does_not_list_its_groups(brokers):
    brokers.listing_error = KafkaError.COORDINATOR_LOAD_IN_PROGRESS
    brokers.assert_refusal("cannot list all groups")


def test_nothing_is_deleted_while_groups_have_no_coordinator(brokers):
    brokers.offsets_partition.leader = -1
    brokers.assert_refusal(r"__consumer_offsets\[7\] has no leader")


async def test_worker_trims_the_tables_and_views_whose_first_partition_it_has(monkeypatch):
    stages = [Mock(partition=0), Mock(partition=1), Mock(partition=0, plan=Mock(tables=(), views=()))]
    context = Mock(stages=dict(enumerate(stages)), clients=Clients(wall_clock=lambda: 5.0))
    monkeypatch.setattr(trimming_task, "trim_topics", Mock())
    trimming_task.TopicTrimmer(Mock(context=context), Settings())
    _, _, trim, _ = context.tasks.repeat.call_args.args
    await trim()
    trimming_task.trim_topics.assert_called_once_with(Settings(), [stages[0].plan], 5_000)
