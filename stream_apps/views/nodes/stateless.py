"""Runs the nodes that neither compute nor store anything: scans, the receiving ends of exchanges, and unions."""

from collections.abc import Sequence

import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, LOGICAL_PARTITION, SIGN, Access, Scan, ViewScan
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerTraits
from fluvial.stream_apps.views.storage.changes import numbers_of, with_columns
from fluvial.stream_apps.views.storage.hashing import mix, positions_of


class ForwardRunner(NodeRunner):
    """Passes on its input: the changes of another view, or the events for a `Fold`."""

    traits = RunnerTraits(is_row_by_row=True)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        del context
        outputs = [self._convert(side, rows) for side, rows in enumerate(inputs) if rows is not None]
        return outputs[0] if len(outputs) == 1 else pa.concat_tables(outputs)

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        return (self._convert(side, rows) for side, portions in enumerate(inputs) for rows in portions)

    def _convert(self, _side: int, rows: pa.Table) -> pa.Table:
        return rows


class ExchangeRunner(ForwardRunner):
    """Passes on the rows that an exchange has brought. They may include a key that only decides their logical partitions."""

    def _convert(self, _side: int, rows: pa.Table) -> pa.Table:
        is_output = not self._logical_partitions.columns and rows.num_columns == len(self._output_columns)
        return rows if is_output else self._select_output(rows)


class ScanRunner(ForwardRunner):
    """Gives the fields of a table the names that they have in the plan."""

    _node: Scan

    def _convert(self, _side: int, rows: pa.Table) -> pa.Table:
        renamed = select_scanned(self._node, rows)
        return (
            with_columns(renamed, {LOGICAL_PARTITION: self._logical_partitions.find_each(rows)})
            if self._logical_partitions.columns
            else renamed
        )


def select_scanned(scan: Scan | ViewScan, rows: pa.Table) -> pa.Table:
    """Return the rows of a table or view with the columns and the ids that they have in the plan."""
    renamed = rows.select([ID, SIGN, *scan.fields.values()]).rename_columns([ID, SIGN, *scan.fields])
    if isinstance(scan, ViewScan) or scan.expires_by is None:
        return renamed
    return with_columns(renamed, {ID: mix(numbers_of(rows, ID), positions_of(rows, Access(position=scan.expires_by)))})


class UnionRunner(ForwardRunner):
    """Passes on the rows of all inputs with new ids, because two inputs may read the same rows."""

    def _convert(self, side: int, rows: pa.Table) -> pa.Table:
        return with_columns(rows, {ID: mix(numbers_of(rows, ID), side)})
