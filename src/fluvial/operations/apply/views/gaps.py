"""Finds the records that a rebuilt view will lack.

The user must accept each such gap once. The rebuild records it as an `AcceptedLoss`, and later rebuilds inherit that record until
the user declares the gap repaired.

A gap has one of three kinds. Kafka has "deleted" records before the table had stored them, or has "lost" them with a topic, or
the records of a key are "split" among partitions. The kind "former" notes what the rows from before the rebuild lack.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.transport.deployment import AcceptedLoss, Rebuild
from fluvial.deployment.monitoring.incomplete import find_incomplete_views, read_copier_gaps
from fluvial.operations.apply.sources import Damage
from fluvial.operations.apply.views.comparison import ViewComparison
from fluvial.operations.apply.views.tables import ALL_RECORDS, TablePlanner
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.views.tables.completeness import REPAIR_HINT

_LOST_RECORDS = f"the stored table (`fluvial storage restore`), or `fluvial apply --incomplete`. {REPAIR_HINT}"
_KEYS_TOGETHER = "a rebuild of its table (--rebuild TABLE), which brings the rows of each key together"
# What the user must do about a gap unless it is accepted, by its kind.
NEEDS = {"deleted": ALL_RECORDS, "lost": _LOST_RECORDS, "split": _KEYS_TOGETHER}


class InputGaps:
    """The gaps in the input of one view. ``tables`` has the plan of each of its tables. All methods block."""

    def __init__(self, comparison: ViewComparison, tables: Sequence[TablePlanner], damage: Damage) -> None:
        self._comparison = comparison
        self._view = comparison.view
        self._settings = comparison.sources.settings
        self._deployed = comparison.sources.deployed
        self._tables = tables
        self._damage = damage

    def find_present(self) -> Iterator[AcceptedLoss]:
        """Yield the gaps that its tables, their topics and their copiers show now."""
        has_input = any(
            table.has_rows or any(self._deployed.log(table.step.table.topic).end_offsets) for table in self._tables
        )
        has_rows_without_input = self._comparison.generation_of_rows is not None and not has_input
        for table in self._tables:
            topic = table.step.table.topic
            if has_rows_without_input or (topic in self._damage.emptied and not table.has_state):
                yield AcceptedLoss(
                    "lost", topic, f"the records that {topic} has lost, unless they were published again"
                )
            yield from table.find_losses(self._view)
        copier_gaps = read_copier_gaps(self._settings.kafka, [self._view])
        yield from (gap for gap in copier_gaps if gap.topic not in self._damage.repaired_copies)

    def find_recorded(self) -> Iterator[AcceptedLoss]:
        """Yield the losses of its tables that only the records of earlier rebuilds still show."""
        last = self._comparison.last
        rebuilds = list(self._deployed.deployment.rebuilds.values())
        for name, topic in self._view.table_topics.items():
            # A table that is new to this view has the losses that other views have accepted.
            readers = [last] if any(table.topic == topic for table in last.inputs) else rebuilds
            kinds = ("lost", "split") if self._view.needs_keys_together(name) else ("lost",)
            losses = dict.fromkeys(loss for reader in readers for loss in reader.losses)
            yield from (loss for loss in losses if loss.topic == self._view.tables[name].topic and loss.kind in kinds)

    def list_accepted(self, rebuild: Rebuild) -> list[AcceptedLoss]:
        """Return the gaps that the user has accepted for an earlier rebuild, and need not accept again."""
        gaps = [gap for table in self._tables for gap in table.list_known_gaps(self._view)]
        # Kafka has lost the record of that consent, but no table gets a gap without one.
        has_record = self._comparison.has_state or self._view.name in self._deployed.deployment.rebuilds
        if self._comparison.options.restored and not has_record:
            return gaps
        topics = {loss.topic for loss in rebuild.losses if loss.kind == "deleted"}
        return [gap for gap in gaps if gap.topic in topics]

    def list_lacks_of_old_rows(self) -> list[AcceptedLoss]:
        """Return what the rows in its table lack now, and so until the end of the rebuild."""
        # The deployed declaration may have used another shuffle topic, or none.
        has_shuffled = self._view.name in self._deployed.shuffle_starts
        deployed_view = self._view if has_shuffled else as_first_plan(self._view)
        incomplete_views = find_incomplete_views(self._settings, [deployed_view], self._deployed.manifests)
        return [AcceptedLoss("former", "", lack) for view in incomplete_views for lack in view.lacks]


def list_repaired_losses(tables: Collection[TablePlanner]) -> set[tuple[str, str]]:
    """Return the kind and topic of the recorded losses that the user declares repaired."""
    return {("lost", table.step.table.topic) for table in tables if table.forgets_gaps}


def forget_repaired_losses(rebuilds: Mapping[str, Rebuild], tables: Collection[TablePlanner]) -> dict[str, Rebuild]:
    """Return the records of removed views without the repaired losses, which new views would inherit from them."""
    repaired_losses = list_repaired_losses(tables)
    records = {}
    for name, rebuild in rebuilds.items():
        if rebuild.status == "removed":
            losses = tuple(loss for loss in rebuild.losses if (loss.kind, loss.topic) not in repaired_losses)
            records[name] = replace(rebuild, losses=losses)
    return records
