"""What the checkpoints and the control topics say about a view, as far as `fluvial audit` needs it to judge the view's rows."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.erased import read_marked_fields
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.frozen_states import has_later_columns
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import CLOCK_MS, TABLE_PREFIX
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.shared_state import SHARES

_ESTIMATE = re.compile(r"\b(approx_\w+|reservoir_quantile)\s*\(", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class DeployedView:
    """A view with the newest checkpoints of its topics. Methods that concern erasures read Kafka, and block."""

    settings: Settings
    view: PlannedView
    deployment: DeploymentRecord
    manifests: Mapping[StateId, Manifest]

    @property
    def is_as_declared(self) -> bool:
        """Whether the workers have computed its rows with the present declaration."""
        if (rebuild := self.deployment.rebuilds.get(self.view.name)) is not None:
            return rebuild.status == "done" and self.view.can_continue(rebuild.digest)
        return all(self.view.can_continue(state["fingerprint"]) for state in self._list_states(self.view.name) if state)

    @property
    def has_later_columns(self) -> bool:
        """Whether some of its columns were added after events had expired."""
        return any(map(has_later_columns, self._list_states(self.view.name)))

    def list_clocks(self) -> list[int]:
        """Return the value of ``now()`` in each partition, as of its checkpoint."""
        return [state.get(CLOCK_MS, 0) for state in self._list_states(self.view.name)] or [0]

    def find_latest_horizons(self, known: Mapping[str, int]) -> dict[str, int]:
        """Return the horizons that the tables may have reached. Running workers are ahead of their checkpoints."""
        horizons = {}
        for name, table in self.view.tables.items():
            if horizon_ms := max([known.get(name, 0), *(history.horizon_ms for history in self._list_histories(name))]):
                due_ms = self.settings.clients.now_ms() - table.retention_ms if table.retention_ms else 0
                horizons[name] = max(horizon_ms, due_ms)
        return horizons

    def may_differ_from_log(self, name: str) -> bool:
        """Return whether a correct table can have other rows than those that follow from the unerased records of its log."""
        table = self.view.tables[name]
        if self.deployment.table_rebuild(name).has_rewritten_rows:
            return True  # it may have rows from before its topic was replaced
        histories = self._list_histories(name)
        has_horizon = any(history.horizon_ms for history in histories)
        if any(history.has_unrepeatable_deletion for history in histories):
            return True
        if table.primary_key and has_horizon:
            return True  # only its state says which keys had expired when their records arrived
        if table.division.is_routed and (has_horizon or any(history.deletions for history in histories)):
            return True  # its topic does not show in which order the tasks have got records and marks
        erased_fields = self._read_erased_fields(TABLE_PREFIX + name, table.topic)
        if has_horizon and (self.view.name in self.deployment.rebuilds or erased_fields):
            return True  # neither a rebuild nor an erasure has had the expired events
        # Without the erased record, the log offers another version or a repetition of its row.
        row_key = table.primary_key or table.identity_columns
        return bool(row_key and erased_fields - set(row_key))

    def find_doubts(self) -> Iterator[str]:
        """Yield the reasons why even a correct view can differ from its query."""
        view = self.view
        if oversized := sum(
            manifest.ledger.get(view.name, {}).get("oversized", 0) for manifest in self.manifests.values()
        ):
            yield f"workers leave out rows or groups that exceed a limit ({oversized:,}); see `fluvial dead-letters list`"
        if estimate := _ESTIMATE.search(" ".join(one.select for one in (*view.upstream, view.declared))):
            yield f"{estimate[1]} is an estimate, which may differ between two runs"
        for name, topic in view.table_topics.items():
            table = view.tables[name]
            fields = self._read_erased_fields(view.name, table.topic)
            manifests = [manifest for place, manifest in self.manifests.items() if place.topic == topic]
            # If the view shares the table, only erasures that the table itself has not applied are in doubt.
            if fields and all(SHARES in manifest.values["components"].get(view.name, {}) for manifest in manifests):
                fields -= self._read_erased_fields(TABLE_PREFIX + name, table.topic)
            for field in sorted(fields - set(table.primary_key or view.fields_of(name))):
                yield f"records of {name} were erased by {field}, which the view only follows exactly after a rebuild"

    def _list_states(self, step: str) -> list[Mapping[str, Any]]:
        return [manifest.values["components"].get(step, {}) for manifest in self.manifests.values()]

    def _list_histories(self, table: str) -> list[TableHistory]:
        return [TableHistory.from_json(state["history"]) for state in self._list_states(TABLE_PREFIX + table) if state]

    def _read_erased_fields(self, step: str, topic: str) -> set[str]:
        return read_marked_fields(self.settings.kafka, topic, step, self.deployment.generation(step))
