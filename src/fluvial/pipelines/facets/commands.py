"""The commands of pipelines."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import typer

from fluvial.cli.engine import CommandsFacet, SideTableRequest
from fluvial.pipelines.commands import alerts, lookups, replay

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.graph import Catalog
    from fluvial.stream_apps.plan.outlines import PipelineOutline


class PipelineCommands(CommandsFacet):
    """See `CommandsFacet`."""

    def register(self, app: typer.Typer) -> None:
        lookups.register(app)
        replay.register(app)
        alerts.register()

    def compare_side_table(self, request: SideTableRequest) -> bool:
        return replay.compare(request)

    def describe_readers(
        self, catalog: "Catalog", pipelines: "Sequence[PipelineOutline]", topic: str
    ) -> list[dict[str, Any]]:
        from fluvial.pipelines.commands.explain import describe_readers

        return describe_readers(catalog, pipelines, topic)

    def format_readers(self, readers: list[dict[str, Any]]) -> list[str]:
        from fluvial.pipelines.commands.explain import format_readers

        return format_readers(readers)


FACET = PipelineCommands()
