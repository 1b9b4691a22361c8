"""Checks what a simulated run has published and stored for one view, against DuckDB's result for its query.

Each violation begins with the number of its invariant, as in tests/README.md. I1: records with equal versions are equal. I4: the
ledger adds up, and failed rows have dead letters. I8: the final rows and alerts are those of the query.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from itertools import compress
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.columnar.arrow import arrow_type
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.results.layout import VERSION_FIELDS
from fluvial.base.results.rows import find_expired, restore_rows
from fluvial.base.results.values import value_schema
from fluvial.base.transport.dead_letters import EXPRESSION_ERROR
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.base.transport.messages import PlainRecord
from fluvial.operations.audit.views.comparison import EXPIRY_TOLERANCE_MS
from fluvial.operations.audit.views.reference import Row, RowDifference, compare_rows, list_rows
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.testing.cassandra import Key, RowCells, python_value
from fluvial.testing.simulation import Simulation
from fluvial.testing.view_epochs import PrefixQuery, check_epochs

# What can happen to a record, as the ledger names it. Ticks are marks and other records without an event.
_OUTCOMES = ("ticks", "aggregated", "duplicates", "filtered", "dead_lettered")


class ViewChecks:
    """The checks of one view after a finished run."""

    def __init__(self, simulation: Simulation, view: PlannedView) -> None:
        self._simulation = simulation
        self._view = view

    def all(self) -> Iterator[str]:
        """Yield all violations."""
        yield from check_versions(self._view, self._read_topic(self._view.result_topic))
        yield from self._check_ledgers()
        simulation = self._simulation
        topics = simulation.kafka.topics
        logs = {(topic, number): log.records for topic in topics for number, log in enumerate(topics[topic])}
        with closing(PrefixQuery(self._view, logs, simulation.new_stage_factory().new_stage)) as query:
            yield from self._check_table(query)
        if self._view.declared.alert:
            yield from self._check_alerts()

    def _read_topic(self, topic: str) -> Iterator[tuple[PlainRecord, dict[str, Any]]]:
        for log in self._simulation.kafka.topics[topic]:
            for record in log.records:
                yield record, read_datum(record.value or b"", self._simulation.deployment.schemas[topic])

    def _check_alerts(self) -> Iterator[str]:
        """Check that each alert fires and ends in turn, whoever has published it, and that one is active for each row."""
        view = self._view
        contents: dict[tuple[Any, ...], bytes | None] = {}
        # Whether the alert is active, by offset.
        histories: dict[tuple[Any, ...], dict[int, bool]] = defaultdict(dict)
        for record, alert in self._read_topic(ALERTS_TOPIC):
            if alert["rule"] != view.declared.rule_name:
                continue
            identity = (alert["key"], view.time and alert["window_start"])
            histories[identity][alert["source_offset"]] = alert["resolved_at"] is None
            if contents.setdefault((identity, alert["source_offset"]), record.value) != record.value:
                yield f"I1: {view.name}: this version was also published with other values: {alert}"
        for identity, history in histories.items():
            if any(history[offset] == bool(number % 2) for number, offset in enumerate(sorted(history))):
                yield f"I1: {view.name}: the alert of {identity} does not fire and end in turn: {history}"
        active = sum(history[max(history)] for history in histories.values())
        rows = decode_rows(self._view, next(iter(self._simulation.repaired.values()))[view.name])
        places = [place for place, column in enumerate(view.columns) if column.name in (*view.key, view.time)]
        expected = len({repr([row[place] for place in places]) for row in rows})
        if active != expected:
            yield f"I8: {view.name} has {active} active alerts, but rows for {expected}"

    def _check_ledgers(self) -> Iterator[str]:
        for state_id, _, ledger in self._simulation.ledgers():
            if counts := ledger.get(self._view.name):
                log = self._simulation.kafka.topics[state_id.topic][state_id.partition]
                records = sum(record.offset < counts["covered"] for record in log.records)
                if not records == counts["records"] == sum(counts.get(outcome, 0) for outcome in _OUTCOMES):
                    yield f"I4: {state_id}: the ledger of {self._view.name} is {counts}, for {records} records"

    def _check_table(self, query: PrefixQuery) -> Iterator[str]:
        """Check that each quorum, and each replica after a repair, has exactly the rows of the view's query."""
        simulation = self._simulation
        name = self._view.name
        if any(ledger.get(name, {}).get("oversized") for _, _, ledger in simulation.ledgers()):
            return  # SQL cannot say what remains without the rows that are left out
        if self._view.has_frozen_joins and self._has_horizon():
            return  # nor which matches the events had when they expired
        try:
            expected = query.compute(query.whole_logs)
        except LimitExceededError:
            return  # workers divide rows that are only too large together, but the reference cannot
        except duckdb.Error as error:
            topics = [simulation.deployment.plans[topic].dead_letter_topic for topic in self._view.topics.values()]
            if all(
                letter["error_type"] != EXPRESSION_ERROR for topic in topics for _, letter in self._read_topic(topic)
            ):
                yield f"I4: {name} has no dead letter for: {error}"
            return
        checked = []
        for replicas, tables in (*simulation.at_quorum.items(), *simulation.repaired.items()):
            if tables[name] not in checked:
                checked.append(tables[name])
                if difference := self._compare(expected, decode_rows(self._view, tables[name])):
                    yield f"I8: the rows of {name} on {replicas} differ from its query: {difference}"
        if self._view.has_transient_rows:
            topic = self._view.result_topic
            results = [record for log in simulation.kafka.topics[topic] for record in log.records]
            yield from check_epochs(self._view, query, results, simulation.deployment.decoder(topic))

    def _has_horizon(self) -> bool:
        """Return whether events may have expired, because a table of the view has got an expiry mark."""
        logs = (log for topic in self._view.table_topics.values() for log in self._simulation.kafka.topics[topic])
        return any(RETENTION_HEADER in dict(record.headers) for log in logs for record in log.records)

    def _compare(self, expected: list[Row], actual: list[Row]) -> RowDifference:
        """Return how the stored rows differ from the expected ones.

        Rows that expire during the run may be there or not, because an outage delays their removal. Older ones must be gone.
        """
        if not self._view.layout.retention_ms:
            return compare_rows(expected, actual)
        start_ms = self._simulation.kafka.start_ms
        end_ms = start_ms + int(1000 * self._simulation.loop.time()) + EXPIRY_TOLERANCE_MS
        is_certain = self._find_expired(actual, start_ms) | ~self._find_expired(actual, end_ms)
        return compare_rows(compress(expected, ~self._find_expired(expected, end_ms)), compress(actual, is_certain))

    def _find_expired(self, rows: list[Row], now_ms: int) -> Mask:
        layout = self._view.layout
        place = next(place for place, (name, _) in enumerate(layout.columns) if name == layout.time)
        times = pa.array([row[place] for row in rows], value_schema(layout).field(place).type)
        return find_expired(layout, pa.table({layout.time: times}), now_ms)


def check_versions(view: PlannedView, results: Iterable[tuple[PlainRecord, dict[str, Any]]]) -> Iterator[str]:
    """Check that records with equal primary keys and versions are equal bit by bit, whoever has published them."""
    layout = view.layout
    fields = [*(layout.fields[name] for name in (*layout.partition_key, *layout.clustering)), *VERSION_FIELDS]
    contents: dict[tuple[Any, ...], tuple[bytes | None, bool]] = {}
    for record, row in results:
        content = (record.value, DELETED_HEADER in dict(record.headers))
        if contents.setdefault(tuple(row[field] for field in fields), content) != content:
            yield f"I1: {view.name}: this version was also published with other values: {row}"


def decode_rows(view: PlannedView, rows: Mapping[Key, RowCells]) -> list[Row]:
    """Return the values of a view's rows in the simulated Cassandra."""
    layout = view.layout
    columns = {
        name: pa.array(
            [python_value(cells[name].value, cql_type) if name in cells else None for cells in rows.values()],
            arrow_type(cql_type),
        )
        for name, cql_type in layout.cql_types.items()
    }
    return list_rows(restore_rows(layout, pa.table(columns)))
