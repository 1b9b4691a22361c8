"""Finds the views that are known to differ from their SELECT, because they lack records. Status reports and plans show them.

A gap stops the view until a user "accepts" the loss, and until then it only shows in the first offsets of the log. An accepted
loss is recorded: by `fluvial apply` in the view's rebuild, by a worker in its checkpoint, by a copier in its position, and by a
sink in the deployment topic. All but the copier's belong to one generation of the view, so a rebuild ends them.

A view also lacks whatever its stored tables lack, which the history in each table's checkpoint says.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import AcceptedLoss, Rebuild, read_deployment
from fluvial.base.transport.gaps import GAP_HINT
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.registry import open_registry
from fluvial.base.transport.sink_gaps import read_sink_gaps
from fluvial.producers.external.positions import read_positions
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.plan.upgrade.covered_gaps import leave_out_covered_gaps
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.shuffle_starts import ShuffleStart, read_shuffle_starts
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.views.tables.completeness import REPAIR_HINT, find_lacks
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE_HISTORY

# Part of the description of each loss of frozen rows.
CASSANDRA_LOSS = "that Cassandra has lost"


@dataclass(frozen=True, slots=True)
class IncompleteView:
    """A view, and descriptions of what it ``lacks``. It ``is_stopped`` if it has a gap that nobody has accepted yet."""

    view: str
    lacks: tuple[str, ...]
    is_stopped: bool = False

    @property
    def problem(self) -> str:
        """A sentence that says what the view lacks."""
        return f"view {self.view} is incomplete: it lacks {'; and '.join(self.lacks)}"

    @property
    def hint(self) -> str:
        """How to complete it."""
        if self.is_stopped:
            return GAP_HINT
        if all(CASSANDRA_LOSS in lack for lack in self.lacks):
            return f"nothing can compute these rows again; `fluvial apply --rebuild {self.view}` ends this warning"
        return (
            f"`fluvial apply --rebuild {self.view}` completes it, if its tables or an archive (--archive) have all records. "
            f"{REPAIR_HINT}"
        )


def find_incomplete_views(
    settings: Settings, views: Sequence[PlannedView], manifests: Mapping[StateId, Manifest] | None = None
) -> tuple[IncompleteView, ...]:
    """Return which of some views are incomplete. The newest checkpoints are read unless they are given. Blocking.

    Raises:
        FluvialError: Kafka does not answer.
    """
    if not views:
        return ()
    deployment = read_deployment(settings)
    admin = KafkaAdmin.connect(settings.kafka)
    checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    topics = [topic for view in views for topic in view.topics.values()]
    partition_counts = admin.find_partition_counts({*topics, checkpoints})
    partitions = partitions_of({topic: partition_counts.get(topic, 0) for topic in topics})
    first_offsets = admin.first_offsets(partitions) if partitions else {}
    if manifests is None and checkpoints in partition_counts:
        places = [StateId(topic, partition, deployment.recorded_generation) for topic, partition in partitions]
        manifests = CheckpointFollower(settings.kafka, checkpoints, partition_counts[checkpoints], places).poll()
    manifests = manifests or {}
    sink_gaps = read_sink_gaps(settings)
    copier_gaps = read_copier_gaps(settings.kafka, views)
    shuffle_starts = read_shuffle_starts(settings, deployment) if any(first_offsets.values()) else {}
    router_gaps = _describe_router_gaps(settings, views)
    result_topics = [view.result_topic for view in views]
    written = GroupProgress(settings.kafka).read_sink_positions(settings.sink.group, result_topics)
    overtaken = (at for at in written if at.next_offset < at.begin)
    unwritten_topics = {at.topic for at in overtaken if not deployment.can_skip_to(at.topic, at.partition, at.begin)}
    incomplete_views = []
    for view in views:
        generation = deployment.recorded_generation + deployment.raised_by(view.name)
        rebuild = deployment.rebuilds.get(view.name)
        table_topics = {table.topic for table in view.tables.values()}
        lacks = describe_losses(rebuild) if rebuild else []
        lacks += [gap.description for gap in copier_gaps if gap.topic in table_topics]
        lacks += describe_worker_gaps(view.name, generation, manifests)
        # A recorded loss is usually the table's, in other words.
        lacks = lacks or list(describe_table_lacks(settings, view, generation, manifests))
        lacks = leave_out_covered_gaps(settings, view, lacks)
        unread = [router_gaps[name] for name in view.tables if name in router_gaps]
        if rebuild is None or rebuild.status == "done":
            starts = _list_starts(view, rebuild, shuffle_starts.get(view.name), first_offsets)
            unread += _describe_unread_records(settings, view, starts, manifests, first_offsets)
        if view.result_topic in unwritten_topics:
            unread.append(f"changes in {view.result_topic} that Kafka has deleted, without which sinks do not run")
        lacks += unread
        if sink_gaps.get(view.result_topic) == deployment.recorded_generation + deployment.row_raised_by(view.name):
            lacks.append(f"changes in {view.result_topic} that a sink has skipped")
        if lacks:
            incomplete_views.append(IncompleteView(view.name, tuple(dict.fromkeys(lacks)), is_stopped=bool(unread)))
    return tuple(incomplete_views)


def read_copier_gaps(kafka: KafkaSettings, views: Sequence[PlannedView]) -> list[AcceptedLoss]:
    """Return what the copies of external topics lack, among the tables of some views. Blocking."""
    copies = sorted({table.topic for view in views for table in view.tables.values() if table.source})
    return [
        AcceptedLoss(
            "lost", topic, f"up to {position.skipped:,} records of {position.source} that a copier has skipped"
        )
        for topic, position in read_positions(kafka, copies).items()
        if position.skipped
    ]


def _describe_router_gaps(settings: Settings, views: Sequence[PlannedView]) -> dict[str, str]:
    """Return what Kafka has deleted before it was routed, by table."""
    tables = {name: table for view in views for name, table in view.tables.items() if table.division.is_routed}
    if not tables:
        return {}
    progress = GroupProgress(settings.kafka)
    return {
        name: f"records of {table.topic} that Kafka has deleted, without which workers do not run it"
        for name, table in tables.items()
        if any(at.next_offset < at.begin for at in progress.positions(router_group(settings, table), [table.topic]))
    }


def describe_losses(rebuild: Rebuild) -> list[str]:
    """Return what a view's Cassandra table lacks because of its last rebuild, or until that rebuild has ended."""
    losses = [loss for loss in rebuild.losses if loss.kind != "former" or rebuild.is_unfinished]
    described_topics = {loss.topic for loss in losses}
    # A rebuild without recorded losses only says where it starts.
    return [loss.description for loss in losses] + [
        f"up to {sum(table.first_offsets):,} records of {table.topic} that Kafka has deleted"
        for table in rebuild.inputs
        if any(table.first_offsets) and not table.seed and table.topic not in described_topics
    ]


def describe_worker_gaps(view: str, generation: int, manifests: Mapping[StateId, Manifest]) -> Iterator[str]:
    """Yield what workers have skipped in one generation of a view, for each of its topics."""
    skipped_by_topic = Counter[str]()
    for place, manifest in manifests.items():
        component = manifest.values["components"].get(view)
        if component and component.get("generation", place.generation) == generation:
            # Without a count of its own, the count of the whole partition applies.
            skipped_by_topic[place.topic] += component.get("skipped", manifest.values.get("skipped", 0))
    for topic, count in sorted(skipped_by_topic.items()):
        if count:
            yield f"up to {count:,} records of {topic} that a worker has skipped"


def describe_table_lacks(
    settings: Settings, view: PlannedView, generation: int, manifests: Mapping[StateId, Manifest]
) -> Iterator[str]:
    """Yield what one generation of a view lacks because its tables, or its own copies of them, do. Blocking."""
    for name, table in view.tables.items():
        own_manifests = [manifest for place, manifest in manifests.items() if place.topic == view.table_topics[name]]
        histories = [history for one in own_manifests if (history := _read_history(one, view.name, generation))]
        fields = view.fields_of(name)
        has_all_fields = all(set(fields) <= set(period.columns) for history in histories for period in history.periods)
        if has_all_fields and not any(history.missing_records for history in histories):
            continue
        # Only `fluvial apply` makes a view read a further column, and it records what defaults and aliases mean for that.
        schema = {"fields": [{"name": column.name} for column in table.columns]}
        with open_registry(settings.registry) as registry:
            yield from find_lacks(table, schema, histories, registry).describe(fields)


def _read_history(manifest: Manifest, view: str, generation: int) -> TableHistory | None:
    components = manifest.values["components"]
    component = components.get(view, {})
    if component.get("generation") != generation:
        return None
    stored = components[component[SHARES]]["history"] if SHARES in component else component.get(SOURCE_HISTORY)
    return TableHistory.from_json(stored) if stored else None


def _list_starts(
    view: PlannedView, rebuild: Rebuild | None, shuffle: ShuffleStart | None, first_offsets: Mapping[PartitionId, int]
) -> dict[PartitionId, int]:
    """Return where a view without a state begins, unless that is offset 0."""
    by_topic: dict[str, Sequence[int]] = {one.topic: one.first_offsets for one in (rebuild.inputs if rebuild else ())}
    if shuffle is not None:
        by_topic[shuffle.topic] = shuffle.offsets
    # A view that has not begun in the shared topic needs none of its deleted records.
    starts = {
        place: offset
        for place, offset in first_offsets.items()
        if view.has_shared_shuffle and place[0] == view.shuffle_topic
    }
    for topic, offsets in by_topic.items():
        starts |= {(topic, partition): offset for partition, offset in enumerate(offsets)}
    return starts


def _describe_unread_records(
    settings: Settings,
    view: PlannedView,
    starts: Mapping[PartitionId, int],
    manifests: Mapping[StateId, Manifest],
    first_offsets: Mapping[PartitionId, int],
) -> Iterator[str]:
    """Yield what Kafka has deleted while workers did not run a view. One that runs may be ahead of its checkpoints."""
    next_offsets = dict(starts)
    running_partitions = set()
    for place, manifest in manifests.items():
        if component := manifest.values["components"].get(view.name):
            next_offsets[place.topic, place.partition] = component["next_offset"]
            if not component.get(IS_LEFT_OUT):
                running_partitions.add((place.topic, place.partition))
    overtaken = {partition for partition, first in first_offsets.items() if next_offsets.get(partition, 0) < first}
    # If workers have stopped reading a whole topic, no checkpoint calls the view left out. Their group shows it.
    if doubtful_topics := {topic for topic, _ in overtaken & running_partitions}:
        group = settings.worker.group
        assigned = set[PartitionId]().union(
            *KafkaAdmin.connect(settings.kafka).describe_group(group).assignments.values()
        )
        positions = GroupProgress(settings.kafka).positions(group, doubtful_topics)
        overtaken -= (
            running_partitions & assigned & {(at.topic, at.partition) for at in positions if at.committed >= at.begin}
        )
    shortened_topics = {topic for topic, _ in overtaken}
    for topic in view.topics.values():
        if topic in shortened_topics:
            yield f"records of {topic} that Kafka has deleted, without which workers do not run it"
