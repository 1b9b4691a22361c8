"""What pipelines add to an audit."""

from collections.abc import Sequence

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.operations.audit.engine import AuditFacet
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.results import Audit
from fluvial.pipelines.audit.auditor import PipelineAuditor
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class PipelineAudits(AuditFacet):
    """See `AuditFacet`."""

    def audit_rows(
        self,
        settings: Settings,
        catalog: Catalog,
        names: Sequence[str],
        report: ReportProgress,
        partitions: range,
        rows: RowAuditOptions,
    ) -> Audit:
        return PipelineAuditor(settings, catalog, names, report, partitions).audit_rows(rows)


FACET = PipelineAudits()
