"""Releases up to 0.6 have written the rows of views without an index of their buckets. `fluvial apply` adds it."""

import logging
from collections.abc import Iterable

from fluvial.base.cassandra import DRIVER_ERRORS, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.query.tables import no_answer
from fluvial.base.query.views.bucket_index import BucketIndex, mark_complete
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Settings

log = logging.getLogger(__name__)


def complete_bucket_indexes(settings: Settings, views: Iterable[str], report: ReportProgress) -> None:
    """Index the stored rows of the views that lack a complete index. Blocking; sinks may write meanwhile.

    Raises:
        FluvialError: Cassandra or Kafka does not answer.
    """
    keyspace = settings.cassandra.keyspace
    with connected(settings.cassandra, "write", keyspace=keyspace) as session:
        try:
            names = [name for name in views if not BucketIndex(session, keyspace, name).is_complete]
            if not names:
                return
            sinks = KafkaAdmin.connect(settings.kafka).describe_group(settings.sink.group)
            if sinks.members.keys() - sinks.indexing_members:
                # Their further rows would be missing from the index, and so from lookups.
                log.warning(
                    "lookups of %s still read empty buckets, because a sink of an earlier release runs, or the sinks are "
                    "starting. Run `fluvial apply` again when all sinks of this release run",
                    ", ".join(names),
                )
                return
            from fluvial.sinks.series_catalogue import index_stored_buckets  # loads numba

            for number, name in enumerate(names):
                report(ProgressUpdate("buckets", f"indexing those of {name}", number, len(names)))
                if index_stored_buckets(session, settings.cassandra, name):
                    mark_complete(session, keyspace, name)
        except DRIVER_ERRORS as error:
            raise no_answer("the index of buckets", error) from None
