"""Wait for the workers and sinks of a deployment during `fluvial apply`, or do their work if none are running.

Other commands that wait for results use it too. `Services` waits until the services follow a revision of the deployment record,
until workers have caught up with a rebuild, or until sinks have written a topic. A "backlog" here is a table or view that has not
caught up. It is "outdated" if its checkpoints are of workers that do not run its new version.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.fencing import require_lease
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.base.transport.polling import growing_pauses
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.progress import Backlog, RebuildProgress
from fluvial.deployment.changes.services import settings_with_only
from fluvial.services.added_partitions import has_waiting_workers
from fluvial.services.lifecycle import run_apps
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
# How long services may take to stop, and then to be back in their groups.
STOP_SECONDS, START_SECONDS = 90.0, 45.0
# After this time without progress, a service is considered stuck. In a backlog, checkpoints can be three minutes apart.
STUCK_SECONDS = 300.0
# While events keep arriving, a bounded run does not end by itself. It is stopped this long after the rebuild has caught up.
LINGER_SECONDS = 15.0
_AGAIN = "then run `fluvial apply` again"


class _Stall:
    """The time since something has last advanced."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._best: dict[object, tuple[int, ...]] = {}
        self._advanced_at = self._clock()

    def seconds(self, subject: object, *position: int) -> float:
        """Note the position of a subject, and return the seconds since any subject has advanced."""
        if subject not in self._best or position > self._best[subject]:
            self._best[subject], self._advanced_at = position, self._clock()
        return self._clock() - self._advanced_at


class Services:
    """The workers and sinks of a deployment. Create it before they are told of a change. Methods block.

    They raise `UnfinishedError` if the services do not get there, and `KeyboardInterrupt` after a signal.
    """

    def __init__(self, settings: Settings, catalog: Catalog, report: ReportProgress) -> None:
        self._settings = settings
        self._catalog = catalog
        self._report = report
        self._admin = KafkaAdmin.connect(settings.kafka)
        are_waiting = has_waiting_workers(settings)
        self._had_workers = are_waiting or self._has_workers()
        self._had_sinks = are_waiting or bool(self._admin.describe_group(settings.sink.group).members)
        # Checkpoints from before this run may be those of outdated workers whose replacements have not written any yet.
        self._outdated_patience_seconds = START_SECONDS + settings.worker.checkpoint_seconds

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._settings.kafka)

    def members(self) -> dict[str, str]:
        """Return a description of each running service, by its id in its group. A restart changes the id."""
        return {
            member: f"{group} on {host}"
            for group in (self._settings.worker.group, self._settings.sink.group)
            for member, host in self._admin.describe_group(group).members.items()
        }

    def wait_until_gone(self, members: Mapping[str, str]) -> None:
        """Return when these services have stopped."""
        self._wait_for_members(members, lambda: self.members().keys())

    def wait_until_reloaded(self, members: Mapping[str, str], revision: int) -> None:
        """Return when these services follow a revision, or have stopped."""
        progress = self._progress
        groups = (self._settings.worker.group, self._settings.sink.group)
        self._wait_for_members(
            members, lambda: {member for group in groups for member in progress.list_members_without(group, revision)}
        )

    def _wait_for_members(self, members: Mapping[str, str], list_outdated: Callable[[], Set[str]]) -> None:
        deadline = self._settings.clients.clock() + STOP_SECONDS
        pauses = growing_pauses(POLL_SECONDS)
        while running := sorted(members[member] for member in members.keys() & list_outdated()):
            require_lease()  # they may follow the revision of a later command
            if self._settings.clients.clock() > deadline:
                raise UnfinishedError(
                    f"services do not notice the change: {', '.join(running)}",
                    hint=f"stop those of an earlier version, and those started with `faust`; {_AGAIN}",
                )
            self._report(ProgressUpdate("services", "waiting until they follow the change"))
            self._settings.clients.sleep(next(pauses))
        self._outdated_patience_seconds = 0.0  # only checkpoints of the new revision count
        if members:
            self._report(ProgressUpdate.finished("services", "they follow the change"))

    def wait_for_workers(
        self, progress: RebuildProgress, title: str = "rebuild", written_views: Sequence[str] = ()
    ) -> None:
        """Return when a rebuild has caught up.

        If this process does the work, its sink begins with only the ``written_views``, if any are named. The tables of the
        others are only opened afterwards, and only if they have new rows.
        """
        stall, absent_until = (
            _Stall(self._settings.clients.clock),
            self._settings.clients.clock() + (START_SECONDS if self._had_workers else 0.0),
        )
        outdated, patience_seconds = _Stall(self._settings.clients.clock), self._outdated_patience_seconds
        pauses = growing_pauses(POLL_SECONDS)
        while (backlog := self._poll(progress, stall)) is not None:
            if self._has_workers():
                absent_until = self._settings.clients.clock() + START_SECONDS
                if backlog.is_outdated and outdated.seconds(backlog.name, backlog.done) >= patience_seconds:
                    raise UnfinishedError(
                        f"workers leave {backlog.name} out",
                        hint=f"their logs say why. If they lack its Python files, restart them with these; {_AGAIN}",
                    )
            elif self._settings.clients.clock() >= absent_until:
                if self._had_workers:
                    log.warning("the workers have stopped, so this command does their work. Check their logs")
                asyncio.run(
                    self._run_workers(
                        partial(self._poll, progress, _Stall(self._settings.clients.clock)), written_views
                    )
                )
                if written_views:
                    self._write_remaining_rows()
                if not self._has_workers():
                    return
            activity = "records"
            if backlog.is_outdated:
                activity = "waiting for workers that run it"
            elif backlog.pause:
                activity = f"paused: {backlog.pause}"
            self._report(ProgressUpdate(title, f"{backlog.name}: {activity}", backlog.done, backlog.total))
            self._settings.clients.sleep(next(pauses))
        self._report(ProgressUpdate.finished(title, "the workers have caught up"))

    def wait_for_sinks(self, topics: Sequence[str]) -> None:
        """Return when the current records of some topics are in Cassandra."""

        async def wait(stalled_seconds: float) -> bool:
            patience = Patience(stalled_seconds=stalled_seconds)
            return not await self._progress.wait_for_sink(self._settings.sink.group, topics, patience, self._report)

        async def run_sink() -> bool:
            from fluvial.services.sink import build_sink  # loads Faust

            with open_registry(self._settings.registry) as registry:
                sink = build_sink(self._select_writers(topics), self._catalog, registry)
                # The rows are in Kafka already, so a fetch has nothing to collect.
                sink.app.fetch_options = replace(sink.app.fetch_options, min_bytes=1)
                waiting = asyncio.create_task(wait(STUCK_SECONDS))
                try:
                    await run_apps([sink.app], waiting)
                finally:
                    sink.close()
            if waiting.cancelled() or not waiting.done():
                raise KeyboardInterrupt
            return waiting.result()

        if not asyncio.run(wait(START_SECONDS if self._had_sinks else 0.0)):
            if self._had_sinks:
                log.warning(
                    "the sinks have written nothing for %.0f s, so this command does their work. Check their logs: they "
                    "may lack a permission that `fluvial init --rights create` grants",
                    START_SECONDS,
                )
            self._had_sinks = False
            if not asyncio.run(run_sink()):
                raise UnfinishedError("the sinks make no progress", hint=f"check `fluvial status`; {_AGAIN}")

    def _select_writers(self, topics: Sequence[str]) -> Settings:
        """Return the settings of a sink for some topics. It prepares and checks each of its tables before the first row."""
        names = {view.result_topic: view.name for view in self._catalog.views}
        if not names.keys() >= set(topics):
            return self._settings
        return settings_with_only(self._settings, [names[topic] for topic in topics])

    def _write_remaining_rows(self) -> None:
        settings = self._settings
        deployment = read_deployment(settings)
        views = self._catalog.select_views(settings.worker.pipelines)
        topics = [view.result_topic for view in views if not deployment.is_held(view.name)]
        if any(view.declared.alert for view in views):
            topics.append(settings.kafka.topic(ALERTS_TOPIC))
        if unwritten_topics := {
            at.topic for at in self._progress.read_sink_positions(settings.sink.group, topics) if at.lag
        }:
            with suppress(BadRangeError):  # it is logged, and concerns other views than the awaited ones
                self.wait_for_sinks(sorted(unwritten_topics))

    def _has_workers(self) -> bool:
        return bool(self._admin.describe_group(self._settings.worker.group).members)

    def _poll(self, progress: RebuildProgress, stall: _Stall) -> Backlog | None:
        if (backlog := progress.poll()) is None:
            return None
        require_lease()  # after a later command's change, the awaited steps may never advance
        position = backlog.done, backlog.changed_rows
        if stall.seconds(backlog.name, *position) > STUCK_SECONDS:
            raise UnfinishedError(
                f"the workers make no progress with {backlog.name}" + (f": {backlog.pause}" if backlog.pause else ""),
                hint=f"check their logs; {_AGAIN}",
            )
        return backlog

    async def _run_workers(self, find_backlog: Callable[[], Backlog | None], written_views: Sequence[str] = ()) -> None:
        from fluvial.services.together import run_until_caught_up  # these load Faust
        from fluvial.stream_apps.worker.tasks.checkpoint_writer import PROGRESS_SECONDS

        run = asyncio.create_task(
            run_until_caught_up(self._settings, self._catalog, self._report, written_views=written_views)
        )
        try:
            while not run.done() and await asyncio.to_thread(find_backlog) is not None:
                await asyncio.wait([run], timeout=PROGRESS_SECONDS)
            await asyncio.wait([run], timeout=LINGER_SECONDS)
        finally:
            run.cancel()
            await asyncio.wait([run])
        try:
            if not run.cancelled() and not run.result():
                raise KeyboardInterrupt
        except MissingOffsetsError as error:
            # It is logged, and may only concern other views than the awaited ones.
            if not error.readers or await asyncio.to_thread(find_backlog) is not None:
                raise
        except BadRangeError:  # this too may only concern other views
            if await asyncio.to_thread(find_backlog) is not None:
                raise
