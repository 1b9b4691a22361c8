"""Finds the events that a table would refuse as expired, before they are published.

Imports and ``INSERT`` use it to reject an event whose time is before the table's horizon, which would become a dead letter.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import numpy as np

from fluvial.base.formats.avro.sql_types import TIMESTAMPS
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.records import I64, Column, Longs, Spans
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.partitioner import NO_KEY, partition_for
from fluvial.errors import FluvialError
from fluvial.producers.files.events import WorkerCheck
from fluvial.producers.gateway.validation import explain_expiry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog

_NEVER_MS = np.iinfo(np.int64).max


def can_expire(table: SqlTable) -> bool:
    """Return whether the rows of a table have a time by which a retention could let them expire."""
    return any(column.name == table.time and column.type in TIMESTAMPS for column in table.columns)


def may_have_horizon(settings: Settings, table: SqlTable) -> bool:
    """Return whether a table has a retention, or is known to have had one. Blocking."""
    if not can_expire(table):
        return False
    with suppress(FluvialError):  # producers need no access to the deployment record
        return bool(table.retention_ms) or table.name in read_deployment(settings).retentions
    return False


class HorizonCheck:
    """Rejects expired events, in addition to those that ``other_check`` rejects by the workers' rules. Blocking."""

    def __init__(
        self,
        catalog: Catalog,
        table: SqlTable,
        other_check: WorkerCheck | None,
        read_horizons: Callable[[], list[int]],
        now_ms: Callable[[], int],
    ) -> None:
        """``read_horizons`` returns the present horizon of each partition, or raises a `FluvialError`."""
        self._now_ms = now_ms
        self._table = table
        self._changing_rules = TableRules.of(catalog.schema_of(table.topic)) if table.primary_key else None
        self._other_check = other_check
        self._read_horizons = read_horizons
        self._read_error: FluvialError | None = None
        self._horizons = self._try_to_read_horizons()
        self._oldest_accepted_ms = _NEVER_MS

    def rejections(self, keys: Spans, values: Spans, columns: Mapping[str, Column]) -> Sequence[tuple[int, str]]:
        """Return the rows that the worker would reject, with the reasons."""
        rejections = list(self._other_check.rejections(keys, values, columns)) if self._other_check else []
        name = str(self._table.time)
        times = self._changing_rules.read_row_times(columns, name) if self._changing_rules else columns[name]
        assert isinstance(times, Longs)
        missed_horizons = self._find_missed_horizons(keys, times)
        is_accepted = times.valid & (missed_horizons == 0)
        self._oldest_accepted_ms = int(times.values[is_accepted].min(initial=self._oldest_accepted_ms))
        expired_rows = np.flatnonzero(missed_horizons).tolist()
        reasons = {horizon_ms: explain_expiry(self._table.time, horizon_ms) for horizon_ms in self._horizons.tolist()}
        return rejections + [(row, reasons[missed_horizons[row]]) for row in expired_rows]

    def list_notes(self) -> list[str]:
        """Return what the table may refuse of the accepted events. Call it when they are published."""
        name = self._table.name
        retention_ms = self._table.retention_ms
        if not retention_ms or self._oldest_accepted_ms >= self._now_ms() - retention_ms:
            return []
        horizons = self._try_to_read_horizons()
        consequence = "Events behind it become dead letters of the type Expired; see `fluvial dead-letters list`"
        if self._read_error is not None:
            return [
                f"some events are older than the retention of table {name}, "
                f"whose horizon cannot be read: {self._read_error.message}. {consequence}"
            ]
        if not np.array_equal(horizons, self._horizons) and self._oldest_accepted_ms < horizons.max():
            return [
                f"the horizon of table {name} has moved to {iso_from_ms(int(horizons.max()))} meanwhile. {consequence}"
            ]
        return []

    def _try_to_read_horizons(self) -> I64:
        """Return the horizons, or 0 after an error, because publishing must work without access to the checkpoints."""
        try:
            return np.array(self._read_horizons(), np.int64)
        except FluvialError as error:
            self._read_error = error
            return np.zeros(1, np.int64)

    def _find_missed_horizons(self, keys: Spans, times: Longs) -> I64:
        """Return for each event the horizon that it is behind, or 0."""
        partitions = partition_for(keys, len(self._horizons))
        # A record without a key can get to any partition.
        horizons = np.where(partitions == NO_KEY, self._horizons.max(), self._horizons[partitions])
        return np.where(times.valid & (times.values < horizons), horizons, 0)
