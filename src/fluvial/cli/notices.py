"""Prints "notices": the planner's warnings about declarations that are valid, but may not do what their author expects.

A command prints only the notices about the tables and views that it creates or changes, or that it was asked about.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import typer

from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.deployment.provision import ProvisioningReport
    from fluvial.operations.apply.changes import ChangePlan
    from fluvial.settings import Settings
    from fluvial.stream_apps.declare.declaration import Declaration
    from fluvial.stream_apps.plan.graph import Catalog


def print_notices(notices: Iterable[str]) -> None:
    """Print notices on stderr."""
    for notice in notices:
        typer.secho("Warning: ", fg="yellow", bold=True, nl=False, err=True)
        typer.echo(notice, err=True)


def warn_of_created(catalog: "Catalog", report: "ProvisioningReport") -> None:
    """Print the warnings about the tables and views whose topics are new."""
    new_topics = {finding.name for finding in report.findings if (finding.kind, finding.state) == ("topic", "created")}
    names = [name for name, table in catalog.tables.items() if table.topic in new_topics]
    names += [name for name, result in catalog.results.items() if result.result_topic in new_topics]
    print_notices(catalog.select_notices(names))


def warn_of_changed(settings: "Settings", catalog: "Catalog", plan: "ChangePlan") -> None:
    """Print the warnings about what is new, edited or rebuilt. Blocking."""
    if plan.is_partial:  # `apply` plans again after a partial plan, and warns then
        return
    names = {change.name for change in plan.changes if change.action in ("add", "alter", "copy", "rebuild")}
    if len(catalog.select_notices(names)) < len(catalog.notices):
        names |= _find_edited(settings, catalog)
    print_notices(catalog.select_notices(names))


def _find_edited(settings: "Settings", catalog: "Catalog") -> set[str]:
    """Return the tables and views whose statements differ from the applied ones.

    The plan does not suffice, because it omits edits without an effect, such as a new UNIQUE.
    """
    from fluvial.stream_apps.declare.declaration import parse_sql
    from fluvial.stream_apps.plan.applied import read_applied

    try:
        applied = read_applied(settings)
        deployed = _summarize_statements(map(parse_sql, applied.sql if applied else ()))
    except FluvialError:  # a warning is no reason to refuse a change
        return set()
    current = _summarize_statements(catalog.declarations)
    return {name for name in current.keys() & deployed.keys() if current[name] != deployed[name]}


def _summarize_statements(declarations: "Iterable[Declaration]") -> dict[str, object]:
    summaries: dict[str, object] = {}
    for declaration in declarations:
        for table in declaration.tables:
            summaries[table.name] = [warning.text for warning in table.warnings]
        for view in declaration.views:
            summaries[view.name] = (view.select.split(), view.on_expiry)
    return summaries
