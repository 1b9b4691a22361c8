"""Waits until the workers have published all that follows from the present records, for `fluvial audit` and `fluvial compare`.

The metadata of the workers' commits has a "position" for each view: up to which offset it has published its rows, and which epoch
it has finished. All views are followed at the same time, so the wait takes as long as the slowest one needs.
"""

from collections.abc import Collection, Iterator, Sequence

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.polling import growing_pauses
from fluvial.settings import Settings
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHUFFLE_SUFFIX
from fluvial.stream_apps.views.freshness.positions import ViewPosition, decode_positions
from fluvial.stream_apps.views.freshness.waits import WaitAnnouncer
from fluvial.stream_apps.views.routing.positions import router_group

POLL_SECONDS = 0.2


class PublishingProgress:
    """Follows the deployed versions of some views. Blocking; methods raise a `FluvialError` if Kafka does not answer.

    Each view must run in all topics of its plan. An edited view may be deployed in other topics. In that case, give the
    ``possible_topics``, and the commits decide which of these count.
    """

    def __init__(self, settings: Settings, views: Sequence[PlannedView], possible_topics: Collection[str] = ()) -> None:
        self._settings = settings
        self._views = views
        self._possible_topics = possible_topics
        self._groups = GroupProgress(settings.kafka)
        self._routers: dict[str, list[GroupPosition]] = {}
        # By view, and then by topic and partition. If there are many views, each commit has only some of them.
        self._positions: dict[str, dict[tuple[str, int], ViewPosition]] = {view.name: {} for view in views}
        self._ends: dict[tuple[str, int], int] = {}

    def wait(self, seconds: float, report: ReportProgress) -> dict[str, str]:
        """Return the views that are still behind after some time, each with a topic in which it is.

        There is no wait unless workers run.
        """
        settings = self._settings
        is_running = KafkaAdmin.connect(settings.kafka).describe_group(settings.worker.group).members
        deadline = settings.clients.clock() + (seconds if is_running else 0.0)
        announcer = WaitAnnouncer(settings)
        pauses = growing_pauses(POLL_SECONDS)
        steps = {view.name: self._follow(view) for view in self._views}
        while True:
            self._read_commits()
            behind = {name: topic for name in steps if (topic := next(steps[name], None))}
            if not behind or settings.clients.clock() >= deadline:
                return behind
            # The deployed version may have a lag that an edit removes.
            announcer.announce_topics(view.result_topic for view in self._views if view.name in behind)
            report(ProgressUpdate("workers", "views have caught up", len(steps) - len(behind), len(steps)))
            settings.clients.sleep(next(pauses))

    def list_epochs(self, view_name: str) -> list[int]:
        """Return the epoch that a view had finished in each partition at the end of the last wait."""
        return [position.epoch for position in self._positions[view_name].values()]

    def _read_commits(self) -> None:
        """Read the routers first, so that the ends of the task topics include all that they have committed."""
        settings = self._settings
        tables = {
            table.topic: table for view in self._views for table in view.tables.values() if table.division.is_routed
        }
        self._routers = {
            topic: self._groups.positions(router_group(settings, tables[topic]), [topic]) for topic in tables
        }
        planned = {view.name: () if self._possible_topics else view.topics.values() for view in self._views}
        for at in self._groups.positions(settings.worker.group, set(self._possible_topics).union(*planned.values())):
            place = (at.topic, at.partition)
            self._ends[place] = at.end
            committed = decode_positions(at.metadata)
            for name, positions in self._positions.items():
                if at.topic in planned[name]:
                    positions.setdefault(place, ViewPosition(0, 0))
                if name in committed and (self._possible_topics or place in positions):
                    positions[place] = committed[name]

    def _follow(self, view: PlannedView) -> Iterator[str]:
        """Yield the topic that a view waits for, once for each reading of the commits, in the order in which records pass.

        The ends of a topic are only noted when the steps before it have passed theirs.
        """
        origins = [table.topic for table in view.tables.values() if table.topic in self._routers]
        ends = {(at.topic, at.partition): at.end for topic in origins for at in self._routers[topic]}
        while unrouted := [
            topic
            for topic in origins
            for at in self._routers[topic]
            if at.next_offset < ends.get((topic, at.partition), 0)
        ]:
            yield unrouted[0]
        positions = self._positions[view.name]
        yield from self._follow_offsets(view, [place for place in positions if not place[0].endswith(SHUFFLE_SUFFIX)])
        shuffles = [place for place in positions if place[0].endswith(SHUFFLE_SUFFIX)]
        epoch = max((position.epoch for place, position in positions.items() if place not in shuffles), default=0)
        if not epoch:
            yield from self._follow_offsets(view, shuffles)
        while shuffles and (
            unfinished := [topic for (topic, _), position in positions.items() if position.epoch < epoch]
        ):
            yield unfinished[0]

    def _follow_offsets(self, view: PlannedView, places: Sequence[tuple[str, int]]) -> Iterator[str]:
        ends = {place: self._ends[place] for place in places}
        positions = self._positions[view.name]
        while behind := [place[0] for place, end in ends.items() if positions[place].published_before < end]:
            yield behind[0]
