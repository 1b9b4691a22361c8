"""Erases an id from the results of expired events, as far as that is possible, and reports what remains.

Frozen rows that have the id in a column are deleted. But the id's share in other rows and totals cannot be taken out, because
nothing says any more whose events these were. `fluvial erase` lists such places as `Remaining`.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping

import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.rows import restore_rows
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.operations.erase.remaining import Remaining
from fluvial.operations.erase.views.tables import SubjectView
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.id_copies import trace_id_columns, trace_possible_id_columns
from fluvial.stream_apps.plan.views.expiry.orphans import plan_orphan_removal
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view
from fluvial.stream_apps.plan.views.nodes import Accumulate, KeptEvents, Node, Recompute
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.results import view_schema
from fluvial.stream_apps.views.messages.result_records import publish_deletions
from fluvial.stream_apps.views.runtime.frozen_rows import find_frozen
from fluvial.stream_apps.views.saved.folder import retry_if_replaced
from fluvial.stream_apps.views.saved.history import read_declared_history


def delete_frozen_rows(settings: Settings, view: PlannedView, table: SubjectView, horizons: Mapping[str, int]) -> None:
    """Delete the rows that still have the id because of expired events, after workers have deleted the others. Blocking.

    The deletions are published first, so that the result topic and its archives lose these rows too.
    """
    if not table.can_have_id:
        return
    layout = view.layout
    frozen = Completeness(view, horizons, {}, settings.clients.now_ms()).find_incomplete_rows()
    with open_registry(settings.registry) as registry:
        schema = view_schema(layout)
        encoder = Encoder(schema, registry.schema_id(f"{view.result_topic}-value", schema))

    async def delete(parts: Iterable[pa.Table]) -> None:
        async with open_publisher(settings.kafka) as publisher:
            for cells in filter(len, parts):
                rows = cells if frozen is None else cells.filter(find_frozen(restore_rows(layout, cells), frozen))
                if len(rows):
                    await publish_deletions(publisher, encoder, view, rows, rows[VERSION].to_numpy() + 1)
                    table.delete_rows(rows.select([*layout.partition_key, *layout.clustering, VERSION]).to_pylist())

    def delete_from_history() -> None:
        """Also search the saved rows and the result topic. `fluvial apply` would restore rows that Cassandra has lost."""
        history = read_declared_history(settings, open_storage(settings, KafkaAdmin.connect(settings.kafka)), layout)
        if history.saved.layout == layout:
            with history.open_rows() as parts:
                asyncio.run(delete(map(table.select_rows, parts)))

    asyncio.run(delete(table.scan_rows(layout.cql_types)))
    retry_if_replaced(delete_from_history)


def list_frozen_remains(
    view: PlannedView, field: str, horizons: Mapping[str, int], expiring_tables: Collection[str], now_ms: int
) -> Iterator[Remaining]:
    """Yield what a view may keep of an id's expired events.

    ``horizons`` has the horizon of each of its tables, and ``expiring_tables`` are the tables with a retention that get the
    erasure mark.
    """
    first_nodes = {stateful.node: stateful for part in view.parts for stateful in list_first_stateful_nodes(part)}
    stateful_nodes = [
        stateful for stateful in first_nodes.values() if stateful.list_erasable_columns(field, expiring_tables)
    ]
    # Kept events are removed like those that have not expired, which corrects all that follows from them.
    kept = dict.fromkeys(stateful.digest for stateful in stateful_nodes if isinstance(stateful.node, KeptEvents))
    completeness = Completeness(view, horizons, kept, now_ms)
    events = " and ".join(f"{name} before {iso_from_ms(horizon_ms)}" for name, horizon_ms in horizons.items())
    possible_id_columns = trace_possible_id_columns(view, field, horizons)
    last = view.nodes[-1]
    mixed_outputs = possible_id_columns[last] - trace_id_columns(view, field, view.tables)[last]
    unmixed_key = {name for name in view.key if view.output_by_name[name] not in mixed_outputs}
    frontiers = Frontiers(view, horizons, now_ms)
    # If no node has dropped any rows, the removal of the id's own totals corrects all that follows from them too.
    totals = {} if frontiers.cutoffs else dict.fromkeys(stateful.digest for stateful in stateful_nodes)
    is_corrected = Completeness(view, horizons, kept | totals, now_ms).is_whole
    if not is_corrected and unmixed_key.isdisjoint(id_columns_of_view(view, field)):
        yield Remaining(
            f"the share of its expired events ({events}) in the frozen rows and totals of {view.name}",
            "you drop the view. Without these events, it cannot be taken out",
        )
    erased = {stateful.node for stateful in stateful_nodes}
    id_columns = trace_id_columns(view, field, expiring_tables)
    for node, bounds in completeness.bounds.items():
        if node not in first_nodes and plan_orphan_removal(node, id_columns, frontiers) is not None:
            continue
        part = next(part for part in view.parts if node in part.nodes)
        copies = set[str]().union(*(possible_id_columns[source] for source in node.inputs))
        has_id = any(column in copies or field == part.describe_column(column) for column in _list_stored_columns(node))
        # The answers of functions expire with the rows that they belong to.
        if has_id and bounds is not None and isinstance(node, Recompute) and node not in erased:
            yield Remaining(
                f"rows that follow from its expired events, in the state of {view.name}",
                # Without that option, the rebuild could continue this very state.
                f"they expire (see `fluvial explain {view.name}`), or you run `fluvial apply --rebuild {view.name}` "
                "with --incomplete; see with `fluvial plan` what other keys lose by that",
            )
            return


def _list_stored_columns(node: Node) -> list[str]:
    if isinstance(node, Accumulate) and node.can_subtract:  # its other columns are counts and sums
        return list(node.groups)
    return [column for rows in (node, *node.inputs) for column in rows.columns]
