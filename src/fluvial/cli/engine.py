"""What the engine of pipelines adds to the command line."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import typer

from fluvial.base.facets import Facet
from fluvial.errors import PipelineError

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.graph import Catalog
    from fluvial.stream_apps.plan.outlines import PipelineOutline


# The groups of `fluvial.cli` to which the engine adds commands.
EXTENDED_GROUPS = ("alerts",)


@dataclass(frozen=True, slots=True)
class SideTableRequest:
    """The arguments of `fluvial compare` for a pipeline."""

    table: str
    suffix: str
    start: str | None
    end: str | None
    limit: int
    as_json: bool
    drop: bool


class CommandsFacet(Facet):
    """See `Facet`."""

    layer = "commands"

    def register(self, app: typer.Typer) -> None:
        """Add the commands that only serve pipelines."""

    def compare_side_table(self, request: SideTableRequest) -> bool:
        """Print how a side table differs from the table of its pipeline, and return whether they are equal."""
        raise PipelineError("only pipelines have side tables", hint="to compare a view, leave out the suffix")

    def describe_readers(
        self, catalog: "Catalog", pipelines: "Sequence[PipelineOutline]", topic: str
    ) -> list[dict[str, Any]]:
        """Return those of some pipelines that read a topic as plain values, each with its own readers."""
        return []

    def format_readers(self, readers: list[dict[str, Any]]) -> list[str]:
        """Return a result of `describe_readers` as the lines of a tree."""
        return []
