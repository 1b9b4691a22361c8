"""The commands of pipelines."""

import typer

from fluvial.cli.engine import CommandsFacet
from fluvial.pipelines.commands import alerts, lookups, replay


class PipelineCommands(CommandsFacet):
    """See `CommandsFacet`."""

    def register(self, app: typer.Typer) -> None:
        lookups.register(app)
        replay.register(app)
        alerts.register()


FACET = PipelineCommands()
