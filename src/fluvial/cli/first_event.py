"""What ``fluvial run --serve`` prints: the address of the page, and commands that make a view move.

The commands are for a first try: ``curl`` calls that post a made-up event to each table of one view. `LocalAccess` has the
addresses of the API and the gateway, and a temporary API key.
"""

import json
import shlex
from collections.abc import Sequence
from urllib.parse import urlencode

from fluvial.base.formats.avro.sql_types import TIMESTAMPS
from fluvial.producers.simulated_tables.rows import Row
from fluvial.producers.simulated_tables.stream import NumberedEvents, SimulatedTables
from fluvial.producers.simulation import SimulationError
from fluvial.services.local_serving import LocalAccess, choose_api_auth
from fluvial.services.table_simulation import list_writable_tables
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog

# The shell fills in the time, so that the command sends a new event whenever it is repeated.
_SHELL_TIME = '"$(date -u +%FT%TZ)"'
_TIME_PLACEHOLDER = "\0"


def describe_access(settings: Settings, catalog: Catalog, access: LocalAccess) -> str:
    """Return the text for the user. It has the key, so it must not be logged."""
    view_name, tables = _choose_view(settings, catalog)
    query = f"?{urlencode({'view': 'views', 'table': view_name})}" if view_name else ""
    lines = [
        f"Page     {access.api_url.rstrip('/')}/{query}",
        f"Gateway  {access.gateway_url}, gRPC at {access.grpc_target}",
    ]
    if access.key is not None:
        lines.append(f"Key      {access.key} (for sending events, until this command ends)")
    if choose_api_auth(settings) == "keys":
        lines.append("The page asks for a key that may read: fluvial keys add NAME --read all-views")
    lines += ["", *_suggest_commands(settings, catalog, tables, access), "", "Ctrl-C stops all of this."]
    return "\n".join(lines)


def _choose_view(settings: Settings, catalog: Catalog) -> tuple[str | None, list[SqlTable]]:
    """Return the view that a first event most likely moves, and its tables that take events."""
    writable_tables = list_writable_tables(catalog)
    views = catalog.select_views(settings.worker.pipelines)
    if not views:
        return None, writable_tables[:1]
    writable_names = {table.name for table in writable_tables}
    view = min(
        views,
        key=lambda one: (
            not writable_names.issuperset(one.tables),
            one.declared.alert is not None,
            len(one.tables),
            len(one.upstream),
        ),
    )
    tables = [table for table in writable_tables if table.name in view.tables]
    return view.name, tables or writable_tables[:1]


def _suggest_commands(
    settings: Settings, catalog: Catalog, tables: Sequence[SqlTable], access: LocalAccess
) -> list[str]:
    if not tables and catalog.tables:
        return ["All tables are copied from other topics, so they take no events here."]
    if not tables:
        return ["No table is declared. To send events to one, write a CREATE TABLE and run `fluvial up views.sql`."]
    events = NumberedEvents(seed=1, keys=1, start_ms=settings.clients.now_ms() // 1_000 * 1_000)
    try:
        rows = list(SimulatedTables(catalog, tables, events).make_first_rows())
    except SimulationError as error:
        url = _build_url(settings, tables[0], access)
        return [f"Post events as JSON to {url}. There is no example: {error.message}."]
    commands = [_format_curl(_build_url(settings, table, access), access.key, table, row) for table, row in rows]
    return [
        "In another terminal, send a made-up event:",
        "",
        " &&\n".join(commands),
        "",
        f"Or a stream of them, in this folder: fluvial simulate {' '.join(table.name for table in tables)}",
    ]


def _build_url(settings: Settings, table: SqlTable, access: LocalAccess) -> str:
    topic = table.topic.removeprefix(settings.kafka.topic_prefix)
    return f"{access.gateway_url.rstrip('/')}/v1/topics/{topic}/events"


def _format_curl(url: str, key: str | None, table: SqlTable, row: Row) -> str:
    checked_names = {name for check in table.checks for name in check.columns}
    current_times = {
        column.name: _TIME_PLACEHOLDER
        for column in table.columns
        if column.name in {table.time, *table.version} - checked_names and column.type in TIMESTAMPS
    }
    parts = json.dumps([row | current_times]).split(json.dumps(_TIME_PLACEHOLDER).strip('"'))
    body = _SHELL_TIME.join(map(shlex.quote, parts))
    lines = [f"curl -w '\\n' {shlex.quote(url)}"]
    if key is not None:
        lines.append(f"-H 'Authorization: Bearer {key}'")
    lines += ["-H 'Content-Type: application/json'", f"-d {body}"]
    return " \\\n  ".join(lines)
