"""What the engine of pipelines adds to the command line."""

import typer

from fluvial.base.facets import Facet

# The groups of `fluvial.cli` to which the engine adds commands.
EXTENDED_GROUPS = ("alerts",)


class CommandsFacet(Facet):
    """See `Facet`."""

    layer = "commands"

    def register(self, app: typer.Typer) -> None:
        """Add the commands that only serve pipelines."""
