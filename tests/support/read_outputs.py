"""Checks that dataflows can read again exactly the rows that they have passed on."""

from contextlib import contextmanager
from unittest import mock

import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, name_results, serialize_for_scan


class OutputReader:
    """Knows the dataflow and the table of the last refresh, by view, place and partition."""

    def __init__(self):
        self._flows = {}

    @contextmanager
    def watch(self):
        refresh = Dataflow.refresh

        def note_and_refresh(flow, request):
            self._flows.setdefault(flow._view.name, {})[flow._place, flow.partition] = flow, request.table
            return refresh(flow, request)

        with mock.patch.object(Dataflow, "refresh", note_and_refresh):
            yield self

    def check(self, view, rows_by_id):
        """Compare with the published rows, as texts: these tell −0.0 from 0.0, and NaN equals NaN."""
        portions = [rows for place in self._flows.get(view.name, ()) for rows in self._read(view, place)]
        changes = [change for rows in portions for change in name_results(view, rows).to_pylist()]
        actual = sorted((change.pop(ID), change.pop(SIGN), repr(tuple(change.values()))) for change in changes)
        assert actual == sorted((row_id, 1, repr(row)) for row_id, row in rows_by_id.items())

    def _read(self, view, place):
        def read_scanned(number):
            scan = view.nodes[number]
            for rows in self._read(scan.view, place):
                yield pa.ipc.open_stream(
                    serialize_for_scan(scan, rows, flow.list_logical_partition_columns(number))
                ).read_all()

        flow, table = self._flows.get(view.name, {}).get(place, (None, None))
        return () if flow is None else flow.read_output(table, read_scanned)
