"""Collects the state of the servers, tables and views once, for ``fluvial status``.

If a part cannot be read, that is reported as a problem, and the other parts are still shown.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from fluvial.base.diagnostics.counts import join_names
from fluvial.base.transport.command_lease import find_running_command
from fluvial.deployment.monitoring.observations import DeploymentStatus, Problem, ServerView
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.server_status import CassandraStatus, NotAnswering, Status, describe_nodes
from fluvial.deployment.monitoring.servers import ANSWER_TIMEOUT_SECONDS, SERVER_NAMES, TIMEOUT_SECONDS
from fluvial.errors import FluvialError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

if TYPE_CHECKING:
    from fluvial.base.transport.lease_topic import LeaseHolder
    from fluvial.stream_apps.plan.graph import Catalog

# With more tables, only `fluvial doctor` and the sinks look for lost rows, and `fluvial status` shows what sinks have found.
MAX_SAMPLED_TABLES = 12


def read_overview(settings: Settings, status: Status, stopped_servers: Sequence[str]) -> DeploymentStatus:
    """Return the state of the deployment, with the problems that follow from it. Blocking.

    ``status`` has the answers of Kafka, the registry and Cassandra. ``stopped_servers`` names the stopped processes of the local
    cluster.
    """
    view = DeploymentStatus(settings.clients.now_ms())
    failures = []
    if not isinstance(status.kafka, NotAnswering):
        try:
            catalog = load_applied_catalog(settings)
            view = observe_deployment(settings, catalog, MAX_SAMPLED_TABLES)
            view = replace(view, unapplied_files=catalog.unapplied_files)
        except FluvialError as error:
            failures = [Problem("tables and views are not shown", str(error))]
    view = assess(replace(view, servers=tuple(_describe_servers(status))))
    problems = [*view.problems, *failures]
    if stopped_servers:
        problems.insert(
            0, Problem(f"stopped on this machine: {join_names(stopped_servers)}; run fluvial up", level="error")
        )
    return replace(view, problems=tuple(problems))


def read_running_command(settings: Settings, status: Status) -> "LeaseHolder | None":
    """Return the command that is changing the deployment. If Kafka fails, the overview says so. Blocking."""
    if isinstance(status.kafka, NotAnswering):
        return None
    with suppress(TransportError):
        return find_running_command(settings)
    return None


def observe_deployment(settings: Settings, catalog: "Catalog", max_sampled_tables: int) -> DeploymentStatus:
    """Connect, return the state of everything but the servers, and disconnect.

    It does not call `assess` for problems. Blocking.
    """
    from fluvial.deployment.monitoring.observer import DeploymentObserver  # loads numba

    with closing(DeploymentObserver(settings, catalog, timeout_seconds=TIMEOUT_SECONDS)) as observer:
        return observer.observe_once(max_sampled_tables)


def _describe_servers(status: Status) -> Iterator[ServerView]:
    for name, answer in zip(SERVER_NAMES, (status.kafka, status.registry, status.cassandra), strict=True):
        is_slow = name in status.slow_servers
        if isinstance(answer, NotAnswering):
            yield ServerView(name, False, answer.reason, is_slow)
        elif isinstance(answer, CassandraStatus) and not (nodes := describe_nodes(answer.nodes)).ok:
            yield nodes
        else:
            yield ServerView(
                name, True, f"its answer took over {ANSWER_TIMEOUT_SECONDS:g} s" if is_slow else "", is_slow
            )
