"""Waits until the deployed versions of some views have published all that follows from the present records.

`fluvial compare` needs this. It cannot take a view's topics from its declaration, because the edit may have changed them. So it
reads the metadata of the workers' commits, which says where each view runs, and how far it has got.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.polling import growing_pauses
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.freshness.positions import ViewPosition, decode_positions
from fluvial.stream_apps.views.freshness.waits import WaitAnnouncer
from fluvial.stream_apps.views.routing.positions import has_routed

PATIENCE_SECONDS = 30.0
POLL_SECONDS = 0.2


class DeployedProgress:
    """Follows the deployed versions of some views. Blocking; methods raise a `FluvialError` if Kafka does not answer."""

    def __init__(self, settings: Settings, catalog: Catalog, views: Sequence[PlannedView]) -> None:
        self._settings = settings
        self._progress = GroupProgress(settings.kafka)
        self._names = {view.name for view in views}
        self._result_topics = [view.result_topic for view in views]
        self._tables = {table.topic: table for view in views for table in view.tables.values()}
        self._task_topics = {table.task_topic for table in catalog.tables.values()}
        self._shuffle_topics = {catalog.shuffle_topic, *(view.own_shuffle_topic for view in views)}
        # By view, topic and partition. If there are many views, each commit has only some of them.
        self._positions: dict[tuple[str, str, int], tuple[GroupPosition, ViewPosition]] = {}

    def wait(self) -> bool:
        """Return whether the views have published all that follows from the present records. It only waits if workers run."""
        settings = self._settings
        is_running = KafkaAdmin.connect(settings.kafka).describe_group(settings.worker.group).members
        deadline = settings.clients.clock() + (PATIENCE_SECONDS if is_running else 0.0)
        announcer = WaitAnnouncer(settings)
        for is_reached in self._list_conditions():
            pauses = growing_pauses(POLL_SECONDS)
            while not is_reached():
                if settings.clients.clock() >= deadline:
                    return False
                # The deployed version may have a lag that the edit removes.
                announcer.announce_topics(self._result_topics)
                settings.clients.sleep(next(pauses))
        return True

    def _list_conditions(self) -> Iterator[Callable[[], bool]]:
        """Yield what to wait for, in the order in which records pass the topics. Each is made when the one before holds."""
        logs = read_logs(self._settings, {*self._tables, *self._task_topics, *self._shuffle_topics})
        for topic, table in self._tables.items():
            if table.division.is_routed and topic in logs and any(logs[topic].end_offsets):
                ends = dict(enumerate(logs[topic].end_offsets))
                yield partial(has_routed, self._progress, self._settings, table, ends)
        task_topics = self._task_topics & logs.keys()
        shuffle_topics = self._shuffle_topics & logs.keys()
        yield partial(self._has_published, task_topics, self._read_ends(task_topics))
        epochs = dict.fromkeys(self._names, 0)
        for (name, _, _), (_, position) in self._positions.items():
            epochs[name] = max(epochs[name], position.epoch)
        shuffle_ends = self._read_ends(shuffle_topics)
        yield lambda: all(
            position.epoch >= epochs[name] if epochs[name] else _has_passed(at, position, shuffle_ends)
            for name, at, position in self._read_positions(shuffle_topics)
        )

    def _has_published(self, topics: Collection[str], ends: dict[tuple[str, int], int]) -> bool:
        return all(_has_passed(at, position, ends) for _, at, position in self._read_positions(topics))

    def _read_ends(self, topics: Collection[str]) -> dict[tuple[str, int], int]:
        return {(at.topic, at.partition): at.end for _, at, _ in self._read_positions(topics)}

    def _read_positions(self, topics: Collection[str]) -> list[tuple[str, GroupPosition, ViewPosition]]:
        for at in self._progress.positions(self._settings.worker.group, sorted(topics)) if topics else ():
            for name, position in decode_positions(at.metadata).items():
                if name in self._names:
                    self._positions[name, at.topic, at.partition] = at, position
        return [(name, *known) for (name, topic, _), known in self._positions.items() if topic in topics]


def _has_passed(at: GroupPosition, position: ViewPosition, ends: dict[tuple[str, int], int]) -> bool:
    return position.published_before >= ends.get((at.topic, at.partition), 0)
