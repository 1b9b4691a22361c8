"""The steps of a resize: copy the state while workers run, seal their logs, copy the rest, commit, and switch.

To "switch" is to let the workers continue with the new tasks, and to "lift" the seals is to let them read past these.

interrupted            the next `fluvial apply`
before the seals       deletes the copy
before the commit      lifts the seals
after the commit       switches
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, replace

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.counts import count_of
from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.progress import RebuildProgress, list_awaited_steps
from fluvial.deployment.changes.views.plan_versions import settle_versions
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.errors import FluvialError, LeaseLostError
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.moving.placing import SplitKeysError
from fluvial.operations.apply.protection import protect_resized_views
from fluvial.operations.apply.resize.switching import LostSeedError, install_seeds, with_split_keys
from fluvial.operations.apply.steps.context import Run
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class MoveState(Step[Run]):
    """Copies the state into the seeds of a new number of ``tasks``, and commits the resize in the journal.

    The views wait from its last pass on.
    """

    tasks: int

    def describe(self) -> str:
        return f"move the state into {count_of(self.tasks, 'task')}"

    def run(self, run: Run) -> None:
        from fluvial.operations.apply.resize.run import Move  # loads Faust

        settings = run.settings
        run.deployment = replace(read_deployment(settings), recorded_generation=settings.worker.generation)
        run.can_reload = True
        catalog = settle_versions(settings, run.catalog, run.deployment)
        registry = run.resources.enter_context(open_registry(settings.registry))
        move = Move(settings, catalog, run.deployment, registry)
        run.resources.callback(move.close)
        if not move.grown_topics:  # with added partitions, no worker can run
            progress = _follow_all_steps(run, catalog)
            # Each round takes a checkpoint. They are only needed so that no file with an erased id is copied.
            if not asyncio.run(move.replaced.has_recent_erasure()):
                progress.merge_rounds()
            run.preloader.close()
            run.services.wait_for_workers(progress, "resize")
        move.create_topics(run.deployment, registry, self.tasks)
        run.resources.enter_context(lease_files(settings))

        def record_seal() -> None:
            run.deployment = replace(run.deployment, seal=move.seal)
            run.record()

        try:
            division = asyncio.run(move.copy_state(record_seal, run.report))
        except SplitKeysError as error:
            name = TABLE_PREFIX + error.table.name
            rebuild = with_split_keys(run.deployment.table_rebuild(name), error.table.topic)
            run.deployment = run.deployment.with_rebuilds({name: rebuild})
            run.record()
            _undo(run)
            raise
        except Exception, KeyboardInterrupt:
            _undo(run)
            raise
        run.journal.commit_division(move.seal, division)


def _undo(run: Run) -> None:
    try:
        with suppress(LeaseLostError):  # the next holder of the lease decides
            if run.deployment.is_sealed:
                _lift_seals(run)
    except FluvialError as error:
        log.warning("the views may wait until `fluvial apply` is run again: %s", error.message)


class SwitchTasks(Step[Run]):
    """Lets the workers continue with the seeds of the committed division."""

    def run(self, run: Run) -> None:
        failpoints.hit("resize.after-commit")
        division = run.journal.find_division(run.deployment.seal)
        assert division is not None
        try:
            run.deployment = asyncio.run(install_seeds(run.settings, run.deployment, division))
        except LostSeedError:  # the previous checkpoints are lost too, so the next plan is that for such a loss
            _lift_seals(run)
            raise
        _lift_seals(run)
        record_schemas(run.settings, run.catalog)  # only those of the deployed division are recorded
        _wait_for_services(run)


class LiftSeals(Step[Run]):
    """Lets the workers continue with their previous tasks."""

    def run(self, run: Run) -> None:
        _lift_seals(run)
        _wait_for_services(run)


def _lift_seals(run: Run) -> None:
    generation = run.settings.worker.generation
    run.deployment = replace(run.deployment, lifted_seal=run.deployment.seal, recorded_generation=generation)
    run.can_reload = True
    run.announce()


def _wait_for_services(run: Run) -> None:
    run.resources.close()
    run.services.wait_until_reloaded(run.services.members(), run.deployment.revision)
    run.report(ProgressUpdate.finished("resize", "the workers continue"))


class CatchUp(Step[Run]):
    """Waits for the views, which have stood still since some topics got partitions."""

    def run(self, run: Run) -> None:
        names = run.settings.worker.pipelines
        catalog = settle_versions(run.settings, run.catalog.with_division(run.deployment.division), run.deployment)
        if run.deployment.list_split_tables():  # they wait for the next plan
            return
        run.preloader.close()
        run.services.wait_for_workers(_follow_all_steps(run, catalog), "resize")
        run.services.wait_for_sinks([view.result_topic for view in catalog.select_views(names)])


def _follow_all_steps(run: Run, catalog: Catalog) -> RebuildProgress:
    steps = list_awaited_steps(catalog.with_division(run.deployment.division), run.settings.worker.pipelines)
    return RebuildProgress(run.settings, run.deployment, steps)


class TakeSnapshot(Step[Run]):
    """Takes a snapshot of the new tasks, so that a restore need not move the state again."""

    def run(self, run: Run) -> None:
        protect_resized_views(run.settings)
