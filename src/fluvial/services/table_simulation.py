"""``fluvial simulate TABLE``: generates rows for declared tables, and encodes them as the gateway would.

This module finds the named tables, plans when their events are sent, and stops at an event that would become a dead letter, such
as an expired one. `fluvial.services.simulation.publish_simulation` sends the records.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.producers.convert.privacy import check_private_fields
from fluvial.producers.event_topics import event_topic
from fluvial.producers.gateway.validation import event_validator
from fluvial.producers.inference.statements import format_name
from fluvial.producers.kafka_clock import event_clock
from fluvial.producers.simulated_tables.stream import NumberedEvents, SimulatedTables
from fluvial.producers.simulated_tables.values import KEY_PREFIX
from fluvial.producers.simulation import (
    RecordBatch,
    SimulationError,
    SimulationPlan,
    SimulationRequest,
    plan_simulation,
)
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.write_headers import build_write_headers


def list_writable_tables(catalog: Catalog) -> list[SqlTable]:
    """Return the tables that take events. An external one gets its rows from another system."""
    return [table for table in catalog.tables.values() if table.source is None]


def find_tables(catalog: Catalog, names: Sequence[str]) -> list[SqlTable]:
    """Return the tables of some names, in any case.

    Raises:
        SimulationError: there is no name, or one does not belong to a table that takes events.
    """
    declared = {name.lower(): table for name, table in catalog.tables.items()}
    writable_names = " ".join(table.name for table in list_writable_tables(catalog))
    hint = f"name some or all tables: fluvial simulate {writable_names}"
    if not writable_names:
        hint = (
            "declare a table that is not external; the shipped applications take `fluvial simulate sensors` and `posts`"
        )
    if not names:
        raise SimulationError("nothing to simulate", hint=hint)
    for name in names:
        table = declared.get(name.lower())
        if table is None:
            is_view = any(view.name.lower() == name.lower() for view in catalog.views)
            problem = "is a view, which is computed from tables" if is_view else "is not a declared table"
            raise SimulationError(f"{name} {problem}", hint=hint)
        if table.source is not None:
            raise SimulationError(
                f"{name} takes no events: it is copied from the topic {table.source.topic}", hint=hint
            )
    return [declared[name] for name in dict.fromkeys(map(str.lower, names))]


def list_joined_tables(catalog: Catalog, tables: Sequence[SqlTable]) -> list[str]:
    """Return the other tables that take events, and that a view reads together with one of these."""
    names = {table.name for table in tables}
    joined_names = {name for view in catalog.views if not names.isdisjoint(view.tables) for name in view.tables}
    return [table.name for table in list_writable_tables(catalog) if table.name in joined_names - names]


class TableSimulation:
    """Plans a simulation of tables, and encodes its events."""

    def __init__(
        self, settings: Settings, catalog: Catalog, tables: Sequence[SqlTable], request: SimulationRequest
    ) -> None:
        """Prepare it, without publishing anything. Blocking.

        Raises:
            SimulationError: the request is invalid, a check cannot be met, or the first events have expired.
            ProvisioningError, SchemaError: a topic or its schema is missing.
        """
        check_private_fields(settings.gateway, catalog)
        partitions = partition_counts(settings.kafka, {table.topic for table in tables})
        claim_pseudonym_keys(settings, partitions)
        self._now_ms: Callable[[], int] = event_clock(settings.kafka, partitions)
        with open_registry(settings.registry) as registry:
            self._validators = {
                table.topic: event_validator(
                    settings, event_topic(catalog, table.topic), registry, settings.gateway.pseudonyms
                )
                for table in tables
            }
        self._catalog = catalog
        self._tables = tables
        self._request = request
        self._write_ids: Mapping[str, str] = {}
        _, self._rows = self._plan()

    def start(self, write_ids: Mapping[str, str]) -> SimulationPlan:
        """Return the plan of a simulation that begins now.

        ``write_ids`` has an id for each topic. Every record carries it in a header, so that an undo can find the records.
        """
        self._write_ids = write_ids
        plan, self._rows = self._plan()
        return plan

    def _plan(self) -> tuple[SimulationPlan, SimulatedTables]:
        now_ms = self._now_ms()
        plan = plan_simulation(self._request, now_ms, NumberedEvents)
        assert isinstance(plan.stream, NumberedEvents)
        for table in self._tables:
            _require_retained(table, plan.stream.start_ms, now_ms + round(1_000 * self._request.disorder_seconds))
        return plan, SimulatedTables(self._catalog, self._tables, plan.stream)

    def build_deletion(self, table: SqlTable) -> str | None:
        """Return a statement that deletes the simulated rows of a table; None if their keys look like real ones."""
        column = self._rows.find_marked_column(table)
        validator = self._validators[table.topic]
        if column is None or validator.table is None or validator.has_private_fields:
            return None
        return f"DELETE FROM {format_name(table.name)} WHERE {format_name(column)} LIKE '{KEY_PREFIX}%'"  # noqa: S608 — quoted

    def encode(self, events: Mapping[str, Column]) -> Iterator[RecordBatch]:
        """Yield the records of some events of the plan.

        Raises:
            SimulationError: a table refuses one.
        """
        for table, rows in self._rows.make_rows(events):
            batch = self._validators[table.topic].from_objects(rows, self._now_ms())
            if batch.rejected:
                raise SimulationError(
                    f"{table.name} refuses a simulated event, so the simulation has stopped: {batch.rejected[0].reason}",
                    hint="without --start, the events have current times",
                )
            yield RecordBatch(table.topic, batch.keys, batch.values, build_write_headers(self._write_ids[table.topic]))


def _require_retained(table: SqlTable, first_ms: int, arrival_ms: int) -> None:
    if table.retention_ms and first_ms <= arrival_ms - table.retention_ms:
        raise SimulationError(
            f"the first event would be of {iso_from_ms(first_ms)}, and expire before it reaches {table.name}",
            hint="stay within the table's retention: use --rate, or a later --start, fewer --events or less --disorder",
        )
