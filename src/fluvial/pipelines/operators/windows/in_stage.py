"""What workers ask of all window operators of a stage."""

from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.lookup.table import LookupTable
from fluvial.pipelines.operators.windows.operator import WindowOperator
from fluvial.stream_apps.worker.stage import PartitionStage


def aggregations_of(stage: PartitionStage) -> dict[str, Aggregation]:
    """Return the windows of each pipeline, by its name."""
    return {operator.name: operator.aggregation for operator in stage.operators_of(WindowOperator)}


def lacks_versions(stage: PartitionStage, table: LookupTable, position: int) -> bool:
    """Return whether a pipeline reads a lookup, and has not reached a mark of this position."""
    return any(
        own_table is table and own_position < position
        for branch in stage.branches
        if isinstance(branch.head, WindowOperator) and (lookups := branch.head.enrichment)
        for own_table, own_position in zip(lookups.current.tables, lookups.current.positions, strict=True)
    )
