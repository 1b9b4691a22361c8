"""Checks for lost rows, tables without a router, unfinished changes, and alerts that nobody sends.

`fluvial status` and `fluvial doctor` show the problems that these functions yield. All functions block.
"""

from collections.abc import Iterator

from fluvial.base.diagnostics.counts import count_of, join_names
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.command_lease import find_running_command
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.journal import Journal
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.deployment.monitoring.stored_tables import read_left_out_tables
from fluvial.deployment.monitoring.view_health import LATE_SECONDS
from fluvial.deployment.stores.losses import describe_losses, find_losses
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog

_FINISH_HINT = "run `fluvial apply`, unless it is running"


def check_stores(settings: Settings, catalog: Catalog, max_sampled_tables: int) -> Iterator[Problem]:
    """Yield a problem for each topic or Cassandra table that was lost, recreated or restored since rows were written.

    With more than ``max_sampled_tables`` result tables, the check relies on the samples that the sinks have taken.
    """
    if len(catalog.results) > max_sampled_tables:
        losses = find_losses(settings, catalog, trusted_names=catalog.results)
    else:
        saved_views = SavedViews(settings, catalog.select_views(settings.worker.pipelines))
        losses = saved_views.add_losses(find_losses(settings, catalog))
    for stops_services, why in ((True, "new rows would be wrong, so services stop"), (False, "rows are missing")):
        for cause in describe_losses([loss for loss in losses if loss.stops_services == stops_services]):
            yield Problem(cause, APPLY_HINT, why, "stores", "error")


def check_routers(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem if tables rely on their producers to keep each key in one partition."""
    if read_deployment(settings).division.is_routed:
        return
    tables = catalog.select_tables(settings.worker.pipelines)
    counts = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS).find_partition_counts({one.topic for one in tables})
    if names := [table.name for table in tables if counts.get(table.topic, 0) > 1]:
        what = f"tables {join_names(names)} have" if len(names) > 1 else f"table {names[0]} has"
        why = "rows are wrong if producers use different partitioners"
        yield Problem(f"{what} several partitions, but no router", "run fluvial apply", why, "partitions")


def check_changes(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Yield problems for an unfinished command, and for stored tables that are no longer declared.

    Unfinished views are not reported here, because the state of each view shows that.
    """
    deployment = read_deployment(settings)
    if deployment.is_sealed:
        yield Problem("a resize is not finished", _FINISH_HINT, "views get no new rows until then", "views")
    elif (operation := Journal(settings).operation) and not find_running_command(settings):
        yield Problem(operation.describe(), f"run `{operation.next_command}`", "rows may be old or missing", "views")
    segments = settings.kafka.topic(f"{settings.worker.group}.checkpoints.segments")
    has_stored_tables = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS).find_partition_counts([segments])
    if has_stored_tables and (tables := read_left_out_tables(settings, catalog)):
        what = f"tables {join_names(tables)} are" if len(tables) > 1 else f"table {tables[0]} is"
        remedy = "check worker.declarations, or run `fluvial apply --drop-removed`"
        yield Problem(f"{what} no longer declared", remedy, "new records are not stored", "views")


def check_notifier(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem if alerts wait for a notifier. It is optional, so one must have run, or a webhook must be set."""
    if not catalog.alert_sources:
        return
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    group = settings.alerts.group
    positions = GroupProgress(settings.kafka, admin=admin).positions(group, [settings.kafka.topic(ALERTS_TOPIC)])
    is_used = any(at.committed >= 0 for at in positions) or settings.alerts.secret("webhook_url") is not None
    why = f"the webhook lacks {count_of(sum(at.lag for at in positions), 'alert')}"
    if admin.describe_group(group).members:
        late_ms = int(1000 * (settings.clients.wall_clock() - LATE_SECONDS))
        waiting = {(at.topic, at.partition): at for at in positions if at.lag}
        recent = admin.first_since(dict.fromkeys(waiting, late_ms)) if waiting else {}
        if any(place not in recent or at.next_offset < recent[place][0] for place, at in waiting.items()):
            yield Problem("the notifier is over a minute behind", "check its log, and the webhook", why, "groups")
    elif is_used:
        yield Problem("no notifier is running", "start fluvial alerts notify", why, "groups")
