"""Lets `fluvial erase` wait until stored tables and views have processed an erasure."""

from collections.abc import Sequence

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.progress import RebuildProgress
from fluvial.errors import FluvialError
from fluvial.operations.running.waiting import Services
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep


def wait_for_views(
    settings: Settings, catalog: Catalog, steps: Sequence[TableStep | PlannedView], report: ReportProgress
) -> None:
    """Return when tables and views have all that follows from the log. If no workers or sinks are running, do their work.

    Raises:
        UnfinishedError: that is not possible now.
    """
    views = [step for step in steps if isinstance(step, PlannedView)]
    try:
        services = Services(settings, catalog, report)
        services.wait_for_workers(RebuildProgress(settings, read_deployment(settings), steps), "erasure")
        alert_topics = [settings.kafka.topic(ALERTS_TOPIC)] if any(view.declared.alert for view in views) else []
        if views:
            services.wait_for_sinks([*(view.result_topic for view in views), *alert_topics])
    except FluvialError as e:
        names = ", ".join(step.name for step in steps)
        raise UnfinishedError(
            f"the erasure is recorded, but {names} may still have the id: {e.message}",
            hint="let workers and sinks catch up (see `fluvial status` and `fluvial plan`), then repeat this command",
        ) from None
