"""``fluvial doctor``: examine settings, packages and servers, compare them with the declarations, and recommend fixes."""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.servers import (
    SERVER_NAMES,
    SLOW_HINT,
    next_step,
    retry_slow,
    unreachable,
)
from fluvial.errors import FluvialError
from fluvial.operations.doctor.advice import Advice
from fluvial.operations.doctor.cassandra import check_cassandra
from fluvial.operations.doctor.configuration import check_settings
from fluvial.operations.doctor.kafka import check_kafka
from fluvial.operations.doctor.machine import check_disk, check_keys, check_packages
from fluvial.operations.doctor.profiles import check_profiles
from fluvial.operations.doctor.registry import check_registry
from fluvial.operations.doctor.state import check_functions, check_saved_rows, check_storage
from fluvial.operations.overview import observe_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def examine(settings: Settings, catalog: Catalog, cluster: Path | None = None) -> list[Advice]:
    """Return all findings. ``cluster`` is the local cluster's directory, if there is one. Blocking."""
    found = [*check_settings(settings), *check_packages(), *_check_server("keys", lambda: list(check_keys(settings)))]
    found += _check_server("storage", lambda: list(check_profiles()))
    missing, slow_servers = retry_slow(settings, unreachable(settings, SERVER_NAMES))
    found += [Advice("warning", name, "it answers slowly", "commands may time out", SLOW_HINT) for name in slow_servers]
    if catalog.tables and "kafka" not in {m.server for m in missing}:
        with suppress(FluvialError):  # the check of Kafka reports it
            catalog = catalog.with_division(read_deployment(settings).division)
    found += [Advice("error", m.server, f"cannot reach {m}", "most commands need it", next_step([m])) for m in missing]
    for area, check in (
        ("kafka", lambda: list(check_kafka(settings, catalog))),
        ("registry", lambda: list(check_registry(settings))),
        ("cassandra", lambda: list(check_cassandra(settings, catalog))),
        ("disk", lambda: list(check_disk(cluster) if cluster else ())),
    ):
        if area not in {m.server for m in missing}:
            found += _check_server(area, check)
    if "kafka" not in {m.server for m in missing}:
        found += _check_server("status", lambda: list_problems(settings, catalog))
    if not missing:
        found += _check_server("stores", lambda: list(check_saved_rows(settings, catalog)))
        found += _check_server("functions", lambda: list(check_functions(settings, catalog)))
    if (catalog.tables or catalog.views) and "kafka" not in {m.server for m in missing}:
        found += _check_server("storage", lambda: list(check_storage(settings)))
    return found


def list_problems(settings: Settings, catalog: Catalog) -> list[Advice]:
    """Return the problems that `fluvial status` shows, except those of the servers. Blocking; raises `FluvialError`."""
    summaries = assess(observe_deployment(settings, catalog, max_sampled_tables=sys.maxsize)).problems
    problems = (problem for summary in summaries for problem in summary.details or [summary])
    return [Advice(one.level, one.area, one.what, one.why, one.do) for one in problems]


def _check_server(area: str, check: Callable[[], list[Advice]]) -> list[Advice]:
    try:
        return check()
    except FluvialError as e:
        return [Advice("error", area, e.message, "most commands need it", e.hint or "check it with `fluvial status`")]
    except DRIVER_ERRORS as e:
        message = f"Cassandra accepted the connection, but a query failed: {type(e).__name__}: {e}"
        return [
            Advice(
                "error",
                area,
                message,
                "rows cannot be written or read",
                "check Cassandra's log, and the permissions of the role",
            )
        ]
