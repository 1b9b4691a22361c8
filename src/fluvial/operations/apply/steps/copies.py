"""The steps of `fluvial apply` for the copies of external topics. Importing this module loads all formats.

After an edit, a copy is kept, or else replaced in three steps: `SuspendCopiers`, `DeleteCopy` and `FillCopy`.
"""

from dataclasses import dataclass

from fluvial.base.transport.deployment import RebuildInput
from fluvial.operations.apply.changes import CopyChange, NewCopy
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.recopying import Recopying, keep_copy
from fluvial.operations.apply.steps.context import Run
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.log.bounds import read_logs


@dataclass(frozen=True)
class KeepCopy(Step[Run]):
    """Lets a copy keep its events under another declaration."""

    change: CopyChange

    def run(self, run: Run) -> None:
        keep_copy(run.settings, run.catalog, self.change)


@dataclass(frozen=True)
class _RecopyingStep(Step[Run]):
    topic: Topic
    new_copy: NewCopy

    def _open(self, run: Run) -> Recopying:
        return Recopying(run.settings, run.catalog, self.topic, self.new_copy, run.report)


class SuspendCopiers(_RecopyingStep):
    """Flags the copy as being replaced, and waits until all copiers stand by."""

    def run(self, run: Run) -> None:
        self._open(run).suspend()


class DeleteCopy(_RecopyingStep):
    """Deletes the topic of the previous copy and its dead letters, and registers the new schema."""

    def run(self, run: Run) -> None:
        self._open(run).delete()


class FillCopy(_RecopyingStep):
    """Copies the source again, and lets the rebuilds begin with the new copy."""

    def run(self, run: Run) -> None:
        copy = self._open(run)
        copy.fill()
        log = read_logs(run.settings, [self.topic.name])[self.topic.name]
        new_input = RebuildInput(self.topic.name, log.first_offsets, log.end_offsets)
        rebuilds = {name: rebuild.with_input(new_input) for name, rebuild in run.deployment.rebuilds.items()}
        run.deployment = run.deployment.with_rebuilds(rebuilds)
        run.record()  # first, because no later run copies the topic again once it is released
        copy.release()
