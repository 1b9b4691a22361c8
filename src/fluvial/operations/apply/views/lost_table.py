"""What `fluvial apply` does for a view whose events expire, if Cassandra has lost its rows.

It refills the Cassandra table from the view's history before anything else. If that history is complete, the view needs no
rebuild.
"""

from collections.abc import Sequence

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.deployment import AcceptedLoss, FrozenRows
from fluvial.deployment.monitoring.incomplete import CASSANDRA_LOSS
from fluvial.deployment.stores.losses import Loss
from fluvial.operations.apply.changes import Change, Refill
from fluvial.operations.apply.views.refill import count_unknown_rows
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.folder import retry_if_replaced
from fluvial.stream_apps.views.saved.history import read_declared_history

_ACCEPT = "`fluvial apply --incomplete` goes on without them"
_BACKUP = f"its frozen rows from a backup: of the storage (`fluvial storage restore`), or of Cassandra. {_ACCEPT}"
_DEPLOYED_DECLARATION = f"its frozen rows: first run `fluvial apply` with the declaration that they have. {_ACCEPT}"


class LostTable:
    """The Cassandra table of a view that lacks rows, and the refill that brings them back.

    ``losses`` says what the view has lost. Creating it blocks.
    """

    def __init__(
        self, settings: Settings, storage: FileStorage | None, view: PlannedView, losses: Sequence[Loss]
    ) -> None:
        history = retry_if_replaced(lambda: read_declared_history(settings, storage, view.layout).skip_lost_files())
        self._history = history
        if history.gap:
            _require_own_storage(settings)
        self._gap = history.gap or next((loss.reason for loss in losses if loss.topic == view.result_topic), "")
        self.reason = next(loss.reason for loss in losses if loss.is_of_table)
        # If so, the table has all rows that were written, and only lacks later changes.
        self._is_only_behind = all(loss.kind == "rows unwritten" for loss in losses)
        has_layout = history.saved.layout == view.layout
        # After an accepted loss, a backup of Cassandra may have brought back just what the history lacks.
        lacks_frozen_rows = history.rebuild and any(loss.kind == "frozen" for loss in history.rebuild.losses)
        is_exact = has_layout and history.is_settled and not self._gap and not lacks_frozen_rows
        self._unknown_rows = 0
        if is_exact and not self._is_only_behind:
            self._unknown_rows = retry_if_replaced(lambda: count_unknown_rows(settings, storage, view.layout))
        self.refill = Refill(
            view.name, history.saved.generation, has_layout, bool(self._gap), is_exact, self._is_only_behind
        )

    def list_effects(self) -> list[str]:
        """Return what the refill does."""
        if not self.refill.writes_rows:
            return []
        sources = ["storage.url"] if self._history.saved.runs else []
        sources += [self._history.topic] if self._history.is_same_log or not sources else []
        return [f"write {'the remaining' if self._gap else 'all its'} rows again, from {' and '.join(sources)}"]

    def describe_refill(self) -> Change:
        """Return the change of a view that is not rebuilt."""
        effects = tuple(self.list_effects())
        losses = tuple(self.list_losses(None))
        return Change(self.refill.view, "restore", self.refill.generation, (self.reason,), effects, losses=losses)

    def list_losses(self, frozen: FrozenRows | None) -> dict[str, str]:
        """Return what the refill deletes, or what a rebuild with frozen rows lacks.

        Each loss maps to what the user must do about it. If that is empty, a confirmation suffices.
        """
        if self._unknown_rows:
            cause = "a backup of Cassandra brings back rows that the view has deleted since"
            return {f"the rows that only its Cassandra table has ({self._unknown_rows:,}): {cause}": ""}
        if frozen is None:
            return {}
        rows = f"the rows whose {frozen.column} is before {iso_from_ms(frozen.before_ms)}"
        if not self.refill.writes_rows:
            return {
                f"any of {rows} {CASSANDRA_LOSS}, because they have other columns or options": _DEPLOYED_DECLARATION
            }
        if not self._gap:
            return {}
        saved_ms = self._history.saved.saved_ms
        if (self._is_only_behind or not self._history.is_same_log) and saved_ms >= frozen.before_ms:
            # They were saved after their time, and nothing shows that they have changed since.
            return {f"any changes of {rows} after {iso_from_ms(saved_ms)}, when they were last saved": ""}
        return {f"any of {rows} {CASSANDRA_LOSS}, because {self._gap}": _BACKUP}

    def list_lasting_losses(self, frozen: FrozenRows | None) -> list[AcceptedLoss]:
        """Return the losses after which the view counts as incomplete."""
        losses = self.list_losses(frozen)
        return [AcceptedLoss("frozen", self._history.topic, loss) for loss, need in losses.items() if need]


def _require_own_storage(settings: Settings) -> None:
    """Raise an error if the storage is not the deployment's. A wrong setting must not make the user accept a loss."""
    if count_partitions(settings.kafka, settings.kafka.topic(checkpoint_topic(settings.worker.group))):
        open_checkpoints(settings).check_storage()
