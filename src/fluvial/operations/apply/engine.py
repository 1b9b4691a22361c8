"""What the engine of pipelines adds to `fluvial plan` and `fluvial apply`."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fluvial.base.facets import Facet
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.planning.changes import PlanOptions
from fluvial.operations.apply.planning.reasons import Findings
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline

if TYPE_CHECKING:
    from fluvial.operations.apply.steps.context import Run


class UnitRebuilds:
    """The phases of a run that only pipelines have, in their order. Blocking. This class is that of a run without any."""

    def read_archives(self, topics: Sequence[str]) -> None:
        """Process the archives of some topics, and store the states from which the workers continue."""

    def repeat_first_replays(self) -> None:
        """Repeat the replays that can run before sinks write the new rows. The workers have caught up."""

    def write_corrected_rows(self, pipelines: Sequence[PipelineOutline]) -> None:
        """Write the newest version of each corrected row, before the sinks write the earlier ones."""

    def finish(self) -> None:
        """Repeat the other replays, and delete the rows that were not written again. The sinks have caught up."""


class ApplyFacet(Facet):
    """See `Facet`."""

    layer = "apply"

    def new_findings(
        self, settings: Settings, catalog: Catalog, options: PlanOptions, registry: Registry, rows: KeyspaceReader
    ) -> Findings:
        """Read what is deployed, for a plan."""
        return Findings(settings, catalog, options, registry, rows)

    def new_rebuilds(self, run: "Run") -> UnitRebuilds:
        """Return what carries out the rebuilds of pipelines."""
        return UnitRebuilds()
