"""What the engine of pipelines adds to an audit."""

from collections.abc import Sequence

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.facets import Facet
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.results import Audit
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class AuditFacet(Facet):
    """See `Facet`."""

    layer = "audit"

    def audit_rows(
        self,
        settings: Settings,
        catalog: Catalog,
        names: Sequence[str],
        report: ReportProgress,
        partitions: range,
        rows: RowAuditOptions,
    ) -> Audit:
        """Audit the ledger and the rows of the named pipelines. The other arguments are those of an `Auditor`."""
        return Audit(())
