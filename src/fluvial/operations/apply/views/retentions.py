"""Plans a change of a table's retention. Workers only apply a new or shorter one after `fluvial apply` has recorded it."""

from fluvial.base.formats.durations import format_duration
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.changes.views.former_tables import FormerTable
from fluvial.deployment.changes.views.table_rows import TableRows
from fluvial.operations.apply.planning.changes import Change
from fluvial.stream_apps.plan.views.nodes import POSITION
from fluvial.stream_apps.views.messages.expiry_marks import compute_horizon
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.tables.history import find_accepted_retention


def plan_retention(former: FormerTable, rows: TableRows, deployment: DeploymentRecord, now_ms: int) -> Change | None:
    """Return the change, if there is one. Blocking."""
    table = former.step.table
    histories = [partition.history for partition in former.partitions]
    accepted_ms = find_accepted_retention(table.name, histories, deployment)
    if accepted_ms == table.retention_ms or not (histories or table.name in deployment.retentions):
        return None
    before, after = (format_duration(one) if one else "unlimited" for one in (accepted_ms, table.retention_ms))
    reasons = (f"retention changes from {before} to {after}",)
    if not table.retention_ms or 0 < accepted_ms < table.retention_ms:
        effects = ["keep its rows for longer"]
        if horizon_ms := max((history.horizon_ms for history in histories), default=0):
            effects.append(f"still lack and refuse the events before {iso_from_ms(horizon_ms)}")
        return Change(table.name, "alter", 0, reasons, tuple(effects))
    horizon_ms = compute_horizon(now_ms, table.retention_ms)
    effect = f"drop events {after} after their {table.time}, and make older arrivals dead letters; no view changes"
    loss = f"its events before {iso_from_ms(horizon_ms)}: {_count_rows_before(rows, horizon_ms):,} stored rows"
    return Change(table.name, "alter", 0, reasons, (effect,), losses=(loss,))


def _count_rows_before(rows: TableRows, horizon_ms: int) -> int:
    """Count the rows before a horizon. It only reads the files that the horizon divides."""
    horizon = 1000 * horizon_ms
    runs = (run for table in rows.unedited for run in table.store.runs)
    count = 0
    for page in (page for run in runs for page in run.pages):
        if page.greatest_position < horizon:
            count += page.rows
        elif page.least_position < horizon:
            count += int((numbers_of(page.open([POSITION]), POSITION) < horizon).sum())
    return count
