"""Lets running workers and sinks follow `fluvial apply`: in place for views and columns, and otherwise with a restart.

`Reloader` waits for the next revision, and passes it to the `Reload` functions of the service, or else asks for a restart. A
table or view is "left out" if the service must not run it now, for example during a part of its rebuild.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from typing import NamedTuple

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.deployment.changes.declarations import MissedChangeError
from fluvial.deployment.changes.progress import list_awaited_steps
from fluvial.deployment.changes.services import left_out_by_workers, settings_without, wait_for_revision
from fluvial.errors import FluvialError, LostStateError, ViewMemoryError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied import read_revision
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)


class Revision(NamedTuple):
    """A state of the deployment, with the declarations and settings that a service uses for it.

    ``settings.worker.pipelines`` selects only the tables and views that are not left out.
    """

    settings: Settings
    catalog: Catalog
    deployment: DeploymentRecord


# Lets a worker or a sink continue with a revision.
Reload = Callable[[Revision], Awaitable[None]]
# Returns a context manager in which a service runs its apps. The arguments are the settings with which the service has built the
# apps, and the functions to call for each new revision.
FollowRevisions = Callable[[Settings, Sequence[Reload]], AbstractAsyncContextManager[None]]
# Returns the tables and views that a kind of service must not run, each with the reason.
FindLeftOut = Callable[[Settings, Catalog, DeploymentRecord], dict[str, str]]
# Runs a worker, a sink or both, beginning with a revision.
Service = Callable[[Revision, FollowRevisions], Awaitable[None]]


def ignore_revisions(settings: Settings, reloads: Sequence[Reload]) -> AbstractAsyncContextManager[None]:
    """Follow no revisions. This `FollowRevisions` is for a service that its caller restarts after a change."""
    return nullcontext()


class _FailedAfterReloadError(Exception):
    """Makes `Reloader.run` start the service again with the newest revision.

    The original error would make the service retry by itself, with the declarations of its start.
    """


class Reloader:
    """Follows the revisions for one process. Creating it blocks, and raises the errors of ``find_left_out``."""

    def __init__(self, settings: Settings, catalog: Catalog, find_left_out: FindLeftOut = left_out_by_workers) -> None:
        self._settings = settings
        self._find_left_out = find_left_out
        deployment, applied = read_revision(settings)
        catalog = adopt_applied(settings, catalog, applied)
        narrowed = self._narrow(catalog, deployment)
        #: Whether everything is left out, so that there is nothing to `run`.
        self.is_idle = narrowed is None
        self._revision = Revision(narrowed or settings, catalog, deployment)
        self._restart_reasons = asyncio.Queue[str]()

    @property
    def revision(self) -> Revision:
        """The newest revision that the service follows."""
        return self._revision

    async def run(self, service: Service) -> None:
        """Run a service until it ends."""
        while True:
            with suppress(_FailedAfterReloadError):
                return await service(self._revision, self._following)

    async def wait_for_restart(self) -> str:
        """Return the reason, as soon as there is a change that the service cannot follow in place."""
        if self.is_idle:
            return await wait_for_revision(self._settings, self._revision.deployment.revision)
        return await self._restart_reasons.get()

    @asynccontextmanager
    async def _following(self, settings: Settings, reloads: Sequence[Reload]) -> AsyncIterator[None]:
        first_revision = self._revision
        task = asyncio.create_task(self._follow(first_revision._replace(settings=settings), reloads))
        try:
            yield
        except (LostStateError, MissedChangeError, MissingOffsetsError, ViewMemoryError) as error:
            if self._revision is first_revision:
                raise
            log.warning("Starting again from the last checkpoints: %s", error.message)
            raise _FailedAfterReloadError from None
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _follow(self, running: Revision, reloads: Sequence[Reload]) -> None:
        """Reload the service for each new revision, until one needs a restart. Then report the reason to `wait_for_restart`."""
        try:
            while True:
                reason = await wait_for_revision(self._settings, running.deployment.revision)
                revision = await asyncio.to_thread(self._load_revision)
                selected = self._without_failed_steps(revision, running) if revision else None
                if (
                    revision is None
                    or selected is None
                    or _describe_fixed_parts(selected) != _describe_fixed_parts(running)
                ):
                    break
                self._revision = revision
                running = selected
                # The reloads run concurrently: they mostly wait for servers, and need no order, just as in separate processes.
                errors = await asyncio.gather(*(reload(running) for reload in reloads), return_exceptions=True)
                for failure in filter(None, errors):
                    raise failure
                log.info("continuing with revision %d of the deployment", running.deployment.revision)
        except Exception as error:
            log.warning("cannot reload: %s", error, exc_info=not isinstance(error, FluvialError))
            reason = "the deployment has changed"
        self._restart_reasons.put_nowait(reason)

    def _load_revision(self) -> Revision | None:
        """Return the newest revision; None if it needs a restart. Blocking."""
        deployment, applied = read_revision(self._settings)
        if not deployment.can_reload_from(self._revision.deployment):
            return None
        catalog = adopt_applied(self._settings, self._revision.catalog, applied)
        # Only a new process sees the present Python files, and the modules that they import.
        if catalog.unavailable.keys() & self._find_left_out(self._settings, catalog, deployment).keys():
            return None
        narrowed = self._narrow(catalog, deployment)
        return None if narrowed is None else Revision(narrowed, catalog, deployment)

    def _narrow(self, catalog: Catalog, deployment: DeploymentRecord) -> Settings | None:
        """Return settings without the left-out tables and views, and warn about each; None if nothing remains."""
        reasons = self._find_left_out(self._settings, catalog, deployment)
        for name, reason in reasons.items():
            if not (deployment.is_altering and name in deployment.live_former_views):
                log.warning("%s is left out: %s. `fluvial plan` shows the state of the deployment", name, reason)
        return settings_without(self._settings, catalog, reasons) if reasons else self._settings

    def _without_failed_steps(self, revision: Revision, running: Revision) -> Revision | None:
        """Return a new revision without the steps that the running service has left out after an error.

        A step that has been rebuilt since is included again. Return None if nothing remains.
        """
        failed_names = [
            name
            for name in _list_steps(self._revision) - _list_steps(running)
            if revision.deployment.generation(name) == running.deployment.generation(name)
        ]
        if not failed_names:
            return revision
        settings = settings_without(revision.settings, revision.catalog, failed_names)
        return None if settings is None else revision._replace(settings=settings)


def _list_steps(revision: Revision) -> set[str]:
    return {step.name for step in list_awaited_steps(revision.catalog, revision.settings.worker.pipelines)}


def _describe_fixed_parts(revision: Revision) -> tuple[object, ...]:
    """Return what a service sets up only at its start: the copiers, and their schemas."""
    catalog = revision.catalog
    return tuple(
        (one, catalog.schema_of(one.name)) for one in catalog.external_topics(revision.settings.worker.pipelines)
    )
