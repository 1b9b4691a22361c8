"""``fluvial audit``: checks the ledger, the rows of views, and the copies of external topics.

The ledger must account for each record in Kafka. The Cassandra table of a view must have the rows that DuckDB returns for its
query. A copy must have the events that its external topic converts to. Users can divide a large audit by partitions; the audit
that has partition 0 then compares all rows and copies.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.deployment.changes.services import require_runnable
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.deployment.stores.losses import find_losses
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.operations.audit.accounts import AuditedLine
from fluvial.operations.audit.copies import AuditedCopy, audit_copies
from fluvial.operations.audit.ledger import LedgerAuditor
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.views.auditor import audit_views
from fluvial.operations.audit.views.results import AuditedView
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog


@dataclass(frozen=True, slots=True)
class Audit:
    """The findings about the ledger, the copies of external topics, and the rows of views."""

    lines: tuple[AuditedLine, ...]
    copies: tuple[AuditedCopy, ...] = ()
    views: tuple[AuditedView, ...] = ()
    uncompared_views: tuple[str, ...] = ()

    @property
    def undecided_views(self) -> list[str]:
        """The views whose rows could not be verified."""
        return [view.view for view in self.views if view.doubts]

    @property
    def ok(self) -> bool:
        """Whether no problems were found."""
        return not any(part.problems for parts in (self.lines, self.copies, self.views) for part in parts)


class Auditor:
    """Audits the views of a deployment. Blocking."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        names: Sequence[str],
        report: ReportProgress,
        partitions: range = EVERY_PARTITION,
    ) -> None:
        """Select views: the named ones, or all that the settings run; and the partitions of their sources.

        Raises:
            PipelineError: a name is unknown.
        """
        self._settings = settings
        self._catalog = catalog = read_deployed_catalog(settings, catalog)
        self._report = report
        self._partitions = partitions
        selection = ",".join(names) or settings.worker.pipelines
        catalog.check_names(selection)
        self._views = catalog.select_views(selection)
        require_runnable(
            {view.name: catalog.unavailable[view.name] for view in self._views if view.name in catalog.unavailable}
        )
        self._plans = catalog.plans(selection)

    def audit(self, rows: RowAuditOptions | None) -> Audit:
        """Compare the ledger with the log, copies with their sources and, if ``rows`` is given, the tables with recomputed rows.

        Raises:
            FluvialError: a server does not answer, or there is no checkpoint yet.
        """
        lines = LedgerAuditor(self._settings, self._plans, self._views, self._partitions, self._report).audit()
        views = self._audit_views(rows)
        audited = tuple(views[view.name] for view in self._views if view.name in views)
        uncompared = tuple(view.name for view in self._views if view.name not in views)
        return Audit(tuple(lines), self._audit_copies(), audited, uncompared)

    def _audit_views(self, rows: RowAuditOptions | None) -> dict[str, AuditedView]:
        audited = {}
        for one in find_incomplete_views(self._settings, self._views):
            doubts = tuple(f"it lacks {lack}" for lack in one.lacks)
            audited[one.view] = AuditedView(one.view, doubts=doubts, notes=(one.hint,), is_incomplete=True)
        # A row can depend on all partitions, so one of several divided audits compares all rows.
        if rows is None or 0 not in self._partitions:
            return audited
        for name, loss in self._find_lost_tables().items():
            audited[name] = AuditedView(name, doubts=(loss,), notes=(APPLY_HINT,), is_incomplete=True)
        views = [view for view in self._views if view.name not in audited]
        return audited | audit_views(self._settings, self._catalog, views, rows, self._report)

    def _find_lost_tables(self) -> dict[str, str]:
        """Return what has happened to the tables with frozen rows, by view. No comparison would miss these rows."""
        saved_views = SavedViews(self._settings, self._views)
        names = {view.name for view in saved_views.views}
        losses = saved_views.add_losses(find_losses(self._settings, self._catalog)) if names else []
        return {loss.view: loss.reason for loss in losses if loss.kind == "table lost" and loss.view in names}

    def _audit_copies(self) -> tuple[AuditedCopy, ...]:
        names = {self._plans[topic].origin_topic for view in self._views for topic in view.topics.values()}
        topics = [topic for topic in self._catalog.external_topics() if topic.name in names]
        # A copy has other partitions than its source, so one of several divided audits compares all of it.
        if not topics or 0 not in self._partitions:
            return ()
        return tuple(audit_copies(self._settings, self._catalog, topics, self._report))
