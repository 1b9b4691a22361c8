"""Describes the planned changes for users: their reasons, effects and losses.

It covers changed NOT NULL constraints, unfinished rebuilds and removals. The planners of tables and views describe new rebuilds.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.transport.deployment import Rebuild
from fluvial.deployment.changes.views.removals import count_stored_rows
from fluvial.operations.apply.changes import Change
from fluvial.operations.apply.planning.reasons import Findings
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX


class ChangeDescriber:
    """Makes the `Change` objects that a plan prints. ``findings`` has the deployed state and the reasons for rebuilds."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._rows = findings.rows
        self._deployed = findings.deployed
        self._deployment = findings.deployment
        self._views = findings.views

    def describe_required_columns(self, columns: Mapping[str, list[str]], changes: Sequence[Change]) -> list[Change]:
        """Return the changes of NOT NULL that no comparison of schemas has shown, such as those of external tables.

        ``columns`` has the NOT NULL columns of each table, and ``changes`` is what the plan has so far.
        """
        altered_tables = {change.name for change in changes if change.action == "alter"}
        return [
            Change(table, "alter", 0, ("its NOT NULL constraints have changed",), ("let the workers follow them",))
            for table, names in columns.items()
            if names != self._deployment.required_columns.get(table, []) and table not in altered_tables
        ]

    def describe_unfinished(self, name: str, rebuild: Rebuild) -> Change:
        """Return the change that finishes an earlier rebuild."""
        pending = "alter its Cassandra table, and compute its rows"
        if not rebuild.is_waiting:
            pending = "wait until the workers have computed its rows"
        writing = ("write these rows: until then, its Cassandra table gets none of them",) if rebuild.is_held else ()
        effects = (pending, *writing, "delete the rows that no longer follow from the declaration")
        return Change(
            name,
            "finish",
            self._deployment.generation(name),
            ("its rebuild has begun",),
            effects if name in self._views else ("let the workers continue it",),
        )

    def describe_removal(self, name: str, dropped: Sequence[str]) -> Change:
        """Return the change for a table or view that is no longer declared. ``dropped`` names those whose rows are deleted."""
        change = Change(name, "remove", self._deployment.generation(name), ("it is no longer declared",))
        if name.startswith(TABLE_PREFIX):
            loss = f"all its stored rows ({count_stored_rows(name, self._deployed):,})"
            return replace(change, effects=("remove its files; its topic stays",), losses=(loss,))
        if name in dropped:
            deletions = ["delete its topics"] if self._rows.is_view(name) else []
            count = f" ({sum(map(len, self._rows.scan_view(name))):,})" if self._rows.is_view(name) else ""
            return replace(
                change,
                effects=("stop computing it", "drop its Cassandra table", *deletions),
                losses=(f"all its rows{count}",),
            )
        keeping = ("keep its Cassandra table; --drop-removed drops it",) if self._rows.is_view(name) else ()
        return replace(change, effects=("stop computing it", *keeping))

    def describe_left_readers(self, view: str) -> Iterator[str]:
        """Yield an effect for each reader that is not rebuilt with a view."""
        for name, planner in self._views.items():
            if not self._findings.is_beginning(name) and any(part.name == view for part in planner.view.parts):
                yield f"let view {name} compute it again, because that is not rebuilt; add --rebuild {name} to share the work"


def add_losses(changes: list[Change], table: str, losses: Sequence[str]) -> None:
    """Show the losses of a table that is not rebuilt with the change of its columns."""
    for number, change in enumerate(changes):
        if (change.name, change.action) == (table, "alter"):
            changes[number] = replace(change, losses=(*change.losses, *losses))
            return
    if losses:
        changes.append(Change(table, "alter", 0, ("its columns have changed",), losses=tuple(losses)))
