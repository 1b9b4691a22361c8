"""Adds the index of time buckets to the views that releases up to 0.6 have written. `fluvial apply` calls this.

The index lists the buckets that have rows, so that readers need not query empty ones. It is marked as complete once it covers all
stored rows.
"""

from collections.abc import Iterable

from fluvial.base.cassandra import DRIVER_ERRORS, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.query.tables import no_answer
from fluvial.base.query.views.bucket_index import BucketIndex, mark_complete
from fluvial.settings import Settings


def complete_bucket_indexes(settings: Settings, views: Iterable[str], report: ReportProgress) -> None:
    """Index the stored rows of the views that lack a complete index. Blocking; sinks may write meanwhile.

    Raises:
        FluvialError: Cassandra does not answer.
    """
    keyspace = settings.cassandra.keyspace
    with connected(settings.cassandra, "write", keyspace=keyspace) as session:
        try:
            names = [name for name in views if not BucketIndex(session, keyspace, name).is_complete]
            if not names:
                return
            from fluvial.sinks.series_catalogue import index_stored_buckets  # loads numba

            for number, name in enumerate(names):
                report(ProgressUpdate("buckets", f"indexing those of {name}", number, len(names)))
                if index_stored_buckets(session, settings.cassandra, name):
                    mark_complete(session, keyspace, name)
        except DRIVER_ERRORS as error:
            raise no_answer("the index of buckets", error) from None
