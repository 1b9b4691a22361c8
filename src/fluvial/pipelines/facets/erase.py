"""What pipelines add to an erasure."""

from collections.abc import Iterable, Sequence

from fluvial.base.archive.reader import Place
from fluvial.base.formats.columnar.records import I64, Column, RecordColumns
from fluvial.operations.erase.engine import AggregateErasure, EraseFacet
from fluvial.operations.erase.topics import Subject
from fluvial.pipelines.erasure import PipelineAggregateErasure
from fluvial.pipelines.operators.alerts.corrections.messages import requests_with_fields
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class PipelineErasure(EraseFacet):
    """See `EraseFacet`."""

    def new_aggregate_erasure(
        self, settings: Settings, catalog: Catalog, subject: Subject, archives: Sequence[Place]
    ) -> AggregateErasure:
        return PipelineAggregateErasure(settings, catalog, subject, archives)

    def read_alert_requests(self, records: RecordColumns, rows: I64) -> Iterable[tuple[int, str, Sequence[Column]]]:
        return ((offset, request.pipeline, request.fields) for offset, request in requests_with_fields(records, rows))


FACET = PipelineErasure()
