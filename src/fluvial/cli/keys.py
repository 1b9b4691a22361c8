"""``fluvial keys``: add, list and revoke the API keys of gateways and of the API, in the file ``gateway.keys_file``.

A key's "prefix" restricts it to the ids that begin with it. Such a key can only read views and tables that are kept "by id",
which means that their key starts with the id. In this module, ``tables`` are the values of ``--read``.
"""

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.base.formats.parsing.timestamps import TimeFormatError, iso, parse_duration_ms, parse_time
from fluvial.cli.console import columns
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.base.web.keys import KeyFile, StoredKey
    from fluvial.settings import Settings

_DESCRIPTIONS = {"all-views": "all views", "all-tables": "all tables", "deployment-status": "the deployment's status"}


def register(app: typer.Typer) -> None:
    """Add the commands."""
    keys = typer.Typer(no_args_is_help=True, help="Manage the API keys of gateways and the API.")
    keys.command("add")(add)
    keys.command("list")(list_)
    keys.command("revoke")(revoke)
    app.add_typer(keys, name="keys")


def add(
    name: Annotated[str, typer.Argument(help="The key's name, e.g. plant-7.")],
    topic: Annotated[
        list[str] | None,
        typer.Option("--publish", metavar="TABLE", help="A table or topic to which it may publish; can be repeated."),
    ] = None,
    prefix: Annotated[str, typer.Option(help="Restrict it to sensor or author ids with this prefix.")] = "",
    rate: Annotated[float, typer.Option(min=0, help="Events per second; 0 is the gateway's setting.")] = 0.0,
    read: Annotated[
        list[str] | None,
        typer.Option(
            help="What it may read: a view, table:NAME, alerts, deployment-status, all-views or all-tables. "
            "Can be repeated."
        ),
    ] = None,
    requests: Annotated[float, typer.Option(min=0, help="Requests per second; 0 is the API's setting.")] = 0.0,
    expires: Annotated[
        str | None, typer.Option(help="When it becomes invalid: 90d, 12h, or a date. [default: never]")
    ] = None,
    show_only_key: Annotated[bool, typer.Option("--show-only-key", help="Print only the key.")] = False,
) -> None:
    """Create an API key.

    It is shown once; only its digest is stored. A key with --prefix can only publish events with such ids, and only
    read their rows and alerts, in views and tables whose key starts with the id.

    --read all-views also includes alerts and the deployment's status, but no table and no events.

    Example: fluvial keys add plant-7 --publish readings --prefix plant-7/

    Example: fluvial keys add analysts --read all-views

    Example: fluvial keys add engineers --read all-views --read table:readings

    Example: fluvial keys add visitors --read building_day --expires 90d
    """

    from fluvial.cli.key_names import describe_unknown_names, require_permissions

    until = _expiry(expires) if expires else None
    settings = settings_for({})
    topics, tables = tuple(topic or ()), tuple(read or ())
    require_permissions(settings, tables)
    readable = _by_id(settings, tables) if prefix and tables else tables
    key = _file(settings).add(name, topics, prefix, rate, tables=tables, requests_per_second=requests, expires=until)
    for warning in describe_unknown_names(settings, topics, tables):
        typer.echo(f"Warning: {warning}", err=True)
    if show_only_key:
        typer.echo(key)
        return
    typer.echo(f"{key}\n")
    publishing = f"publish to {', '.join(topics)}"
    reading = f"read {', '.join(_DESCRIPTIONS.get(name, name) for name in readable)}"
    may = " and ".join(what for what, named in ((publishing, topics), (reading, tables)) if named)
    may += f", only for ids that begin with {prefix!r}" if prefix else ""
    may += f", until {iso(until)}" if until else ""
    typer.echo(f"The key is shown only once. {name} may {may}.")
    typer.echo("Send it as: Authorization: Bearer <key>")


def _expiry(text: str) -> "datetime":
    now = datetime.now(UTC)
    try:
        return now + timedelta(milliseconds=parse_duration_ms(text))
    except TimeFormatError:
        return parse_time(text, now)


def list_() -> None:
    """List all keys, without their secrets.

    Example: fluvial keys list
    """

    stored = _file().all()
    if not stored:
        typer.echo("No keys yet. Create one: fluvial keys add NAME --publish TABLE")
        return
    rows = [
        (
            k.name, k.id, ", ".join(k.topics) or "-", ", ".join(k.tables) or "-",
            k.prefix or "any",
            f"{k.events_per_second:g}/s" if k.events_per_second else "-",
            k.created[:10], _state(k),
        )
        for k in stored
    ]  # fmt: skip
    typer.echo(columns(("name", "id", "publishes", "reads", "ids", "rate", "created", "state"), rows))


def _state(key: "StoredKey") -> str:
    if key.revoked:
        return f"revoked {key.revoked[:10]}"
    if key.expires:
        return f"{'expired' if key.expired else 'valid until'} {key.expires[:10]}"
    return "valid"


def revoke(name: Annotated[str, typer.Argument(help="The key's name or id.")]) -> None:
    """Revoke a key permanently.

    Example: fluvial keys revoke plant-7
    """
    gone = _file().revoke(name)
    typer.echo(f"{gone.name} ({gone.id}) has been revoked.")


def _file(settings: "Settings | None" = None) -> "KeyFile":
    from fluvial.base.web.keys import KeyFile

    return KeyFile((settings or settings_for({})).gateway.keys_file)


def _by_id(settings: "Settings", tables: tuple[str, ...]) -> tuple[str, ...]:
    """Return the permissions that a key with a prefix can use, with the suitable declared names in the place of wildcards.

    Raises:
        ApiKeyError: a table cannot be restricted by a prefix.
    """
    from fluvial.base.web.keys import (
        ALL_TABLES,
        ALL_VIEWS,
        STATUS_PERMISSION,
        TABLE_PREFIX,
        ApiKeyError,
        name_permission,
        raw_name,
    )
    from fluvial.serving.api.access import series_by_id
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    catalog = load_applied_catalog(settings)
    series = series_by_id(catalog, settings.gateway.pseudonyms)
    by_id = set(map(name_permission, series.tables))
    tables_by_id = {name for name in by_id if name.startswith(TABLE_PREFIX) or name in series.event_tables}
    wildcards = {ALL_VIEWS: (*sorted(by_id - tables_by_id), "alerts"), ALL_TABLES: sorted(tables_by_id)}
    if ALL_VIEWS in tables:
        others = {ALL_TABLES, *series.event_tables}
        tables = (ALL_VIEWS, *(name for name in tables if name in others or name.startswith(TABLE_PREFIX)))
    declared = {*catalog.results}
    declared |= {name_permission(raw_name(table)) for table in catalog.tables}
    # Tables that are not declared here are checked by the API.
    whole = [name for name in tables if name == STATUS_PERMISSION or (name not in by_id and name in declared)]
    if whole:
        raise ApiKeyError(
            f"a prefix cannot restrict {', '.join(whole)}: their rows are not kept by id",
            hint=f"remove --prefix, or use --read with {', '.join(sorted(by_id))}",
        )
    return tuple(name for table in tables for name in wildcards.get(table, [table]))
