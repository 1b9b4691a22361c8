"""What the engine of pipelines adds to an erasure."""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from fluvial.base.archive.reader import Place
from fluvial.base.facets import Facet
from fluvial.base.formats.columnar.records import I64, Column, RecordColumns
from fluvial.operations.erase.remaining import Found, Remaining
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

if TYPE_CHECKING:
    from fluvial.operations.erase.topics import Subject


class AggregateErasure:
    """Erases an id from the aggregates that can name it among others. This class is that of a catalog without pipelines."""

    @property
    def open_ms(self) -> int:
        """For how long the windows of these aggregates stay open without further events."""
        return 0

    def find(self, topics_with_id: Collection[str], shortened_topics: Collection[str]) -> Iterable[Found]:
        """Choose the columns. Return those that can name the id although Kafka has no record of it any more."""
        return ()

    def erase(self, until_ms: int) -> None:
        """Erase the id from the windows that start until then, also from their later versions."""

    def remaining(self) -> Iterable[Remaining]:
        """Return the tables and archives that keep these values."""
        return ()

    def list_topics(self) -> list[str]:
        """Return the topics that have these columns."""
        return []


class EraseFacet(Facet):
    """See `Facet`."""

    layer = "erase"

    def new_aggregate_erasure(
        self, settings: Settings, catalog: Catalog, subject: "Subject", archives: Sequence[Place]
    ) -> AggregateErasure:
        """Return what erases an id from the aggregates of pipelines."""
        return AggregateErasure()

    def read_alert_requests(self, records: RecordColumns, rows: I64) -> Iterable[tuple[int, str, Sequence[Column]]]:
        """Return the offset, pipeline and key fields of the requests to correct alerts among some rows of records."""
        return ()
