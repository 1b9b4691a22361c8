"""``fluvial doctor``: examine settings, packages and servers, compare them with the declarations, and recommend fixes."""

import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.servers import SERVER_NAMES, SLOW_HINT, next_step, probe_all
from fluvial.errors import FluvialError
from fluvial.operations.doctor.cassandra import check_cassandra
from fluvial.operations.doctor.configuration import check_settings
from fluvial.operations.doctor.kafka import check_kafka, check_registry
from fluvial.operations.doctor.machine import check_disk, check_keys, check_packages
from fluvial.operations.doctor.state import check_functions, check_profiles, check_saved_rows, check_storage
from fluvial.operations.overview import observe_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

Check = Callable[[], Iterable[Problem]]


def examine(settings: Settings, catalog: Catalog, cluster: Path | None = None) -> list[Problem]:
    """Return all findings. ``cluster`` is the local cluster's directory, if there is one. Blocking."""
    findings = [*check_settings(settings), *check_packages()]
    findings += _run_check("keys", lambda: check_keys(settings)) + _run_check("storage", check_profiles)
    missing, slow_servers = probe_all(settings)
    findings += [Problem("it answers slowly", SLOW_HINT, "commands may time out", name) for name in slow_servers]
    findings += [
        Problem(f"cannot reach {m}", next_step([m]), "most commands need it", m.server, "error") for m in missing
    ]
    answering = SERVER_NAMES.keys() - {one.server for one in missing}
    if catalog.tables and "kafka" in answering:
        with suppress(FluvialError):  # the check of Kafka reports it
            catalog = catalog.with_division(read_deployment(settings).division)
    # The area of each check, and the servers that it needs.
    checks: list[tuple[str, Collection[str], Check]] = [
        ("kafka", ["kafka"], lambda: check_kafka(settings, catalog)),
        ("registry", ["registry"], lambda: check_registry(settings)),
        ("cassandra", ["cassandra"], lambda: check_cassandra(settings, catalog)),
        ("disk", [], lambda: check_disk(cluster) if cluster else ()),
        ("status", ["kafka"], lambda: list_problems(settings, catalog)),
        ("stores", SERVER_NAMES, lambda: check_saved_rows(settings, catalog)),
        ("functions", SERVER_NAMES, lambda: check_functions(settings, catalog)),
        ("storage", ["kafka"], lambda: check_storage(settings) if catalog.tables or catalog.views else ()),
    ]
    for area, servers, check in checks:
        if answering.issuperset(servers):
            findings += _run_check(area, check)
    return findings


def list_problems(settings: Settings, catalog: Catalog) -> list[Problem]:
    """Return the problems that `fluvial status` shows for everything but the servers. Blocking; raises `FluvialError`."""
    summaries = assess(observe_deployment(settings, catalog, max_sampled_tables=sys.maxsize)).problems
    return [problem for summary in summaries for problem in summary.details or [summary]]


def _run_check(area: str, check: Check) -> list[Problem]:
    """Return the findings of a check. If it fails, that is the only one."""
    try:
        return list(check())
    except FluvialError as e:
        return [Problem(e.message, e.hint or "check it with `fluvial status`", "most commands need it", area, "error")]
    except DRIVER_ERRORS as e:
        message = f"Cassandra accepted the connection, but a query failed: {type(e).__name__}: {e}"
        remedy = "check Cassandra's log, and the permissions of the role"
        return [Problem(message, remedy, "rows cannot be written or read", area, "error")]
