"""Restarts a worker without the tables and views that cannot continue, so that the others still run.

A table or view is "overtaken" if Kafka's retention has deleted records that it has not read. Other causes are a lost file of its
state, too little memory, and a bad range.

A live worker itself pauses and retries a failing view, or a topic with a bad range. A bounded run (``--until-caught-up``) must
end, so it finishes the other tables and views, and then reports the error.
"""

import logging
from collections.abc import Awaitable, Callable, Collection

from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.deployment.changes.services import settings_without
from fluvial.errors import FluvialError, LostStateError, ViewMemoryError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.readers import list_readers
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)


async def run_without_overtaken[T](
    settings: Settings, catalog: Catalog, service: Callable[[Settings], Awaitable[T]]
) -> tuple[T, FluvialError | None]:
    """Run a service with a worker. Whenever that fails for some tables or views only, run it again without these.

    Return the result of the service, and the first such error or None.

    Raises:
        MissingOffsetsError, LostStateError, ViewMemoryError, BadRangeError: nothing can go on.
    """
    retried_tables: set[str] = set()
    first_error: FluvialError | None = None
    retried_losses: set[str] = set()
    while True:
        try:
            return await service(settings), first_error
        except LostStateError as error:
            # The file may only have been in the cache, or the partition's next owner may have replaced it while this worker was
            # suspended. So each loss is retried once.
            if error.owner is None or error.message not in retried_losses:
                log.warning("Starting again from the last checkpoints: %s", error.message)
                retried_losses.add(error.message)
                continue
            settings = _leave_out(settings, catalog, [error.owner], error)
            first_error = first_error or LostStateError(error.message, hint=error.hint, owner=error.owner)
        except ViewMemoryError as error:
            settings = _leave_out(settings, catalog, [error.view] if error.view else [], error)
            first_error = first_error or ViewMemoryError(error.message, hint=error.hint, view=error.view)
        except BadRangeError as error:
            settings = _leave_out(settings, catalog, list_readers(catalog, error.bad_range.topic), error)
            first_error = first_error or BadRangeError(error.bad_range)
        except MissingOffsetsError as error:
            if tables := _find_recoverable_tables(settings, catalog, error) - retried_tables:
                log.warning("Starting again, because views may have the deleted records: %s", error.message)
                retried_tables |= tables
                continue
            settings = _leave_out(settings, catalog, error.readers, error)
            # A copy, because the traceback would keep the state of the stopped worker.
            first_error = first_error or MissingOffsetsError(error.gaps, error.hint or "", error.readers, error.problem)


def _leave_out(settings: Settings, catalog: Catalog, owners: Collection[str], error: FluvialError) -> Settings:
    """Return settings without the ``owners``: the tables and views that an error concerns.

    Their stored states stay. Raise the error if there is nothing to leave out, or if nothing would remain.
    """
    remaining = settings_without(settings, catalog, owners) if owners else None
    if remaining is None or remaining.worker.pipelines == settings.worker.pipelines:
        raise error
    log.error("Continuing with only %s: %s", remaining.worker.pipelines, error)
    return remaining


def _find_recoverable_tables(settings: Settings, catalog: Catalog, error: MissingOffsetsError) -> set[str]:
    """Return the overtaken tables that have a view which is not overtaken.

    The checkpoint of such a view has its own copy of the table, from which the next start takes the rows.
    """
    views = [view for view in catalog.select_views(settings.worker.pipelines) if view.name not in error.readers]
    return {name for view in views for name in view.tables if TABLE_PREFIX + name in error.readers}
