"""What ``fluvial explain`` says about views, saved queries and macros.

Each ``describe_…`` function returns plain dicts, which are the JSON output, and the matching ``format_…`` function turns one into
lines of text. The steps of a view are its nodes, numbered from 1.
"""

from collections.abc import Collection, Sequence
from dataclasses import asdict
from typing import Any

from fluvial.base.formats.durations import format_duration
from fluvial.base.output.text_tables import aligned_lines
from fluvial.base.results.layout import SHARD
from fluvial.cli.cost_tables import format_costs
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.costs import Cost, describe_node, estimate_costs, name_stored_rows, name_strategy
from fluvial.stream_apps.plan.views.expiry.kept_events import list_kept_columns
from fluvial.stream_apps.plan.views.nodes import Exchange, Node
from fluvial.stream_apps.plan.views.planned import PlannedView


def describe_view(view: PlannedView, settings: WorkerSettings, keyspace: str = "fluvial") -> dict[str, Any]:
    """Return the plan of a view, its table and its costs, as plain values."""
    from fluvial.base.query.read_statement import format_read_statement
    from fluvial.stream_apps.plan.views.expiry.lifetimes import Lifetimes  # loads DuckDB
    from fluvial.stream_apps.plan.views.growth import estimate_growth
    from fluvial.stream_apps.plan.views.partition_sizes import describe_partition_risks

    lifetimes = Lifetimes(view)
    numbers = {node: number for number, node in enumerate(view.nodes, 1)}
    costs = {node: estimate_costs(view, node) for node in view.nodes}
    repartitions = sum(isinstance(node, Exchange) for node in view.nodes)
    recent = estimate_growth(view).recent
    growth = [
        f"step {numbers[node]}: {_describe_growth(node, cost, recent)}"
        for node in costs
        for cost in costs[node]
        if cost.grows_with
    ]
    return {
        "view": view.name,
        "digest": view.digest,
        "columns": {column.name: column.type for column in view.columns},
        "includes": [other.name for other in view.upstream],
        "steps": [
            {
                "step": number,
                "inputs": [numbers[one] for one in node.inputs],
                "description": describe_node(view, node),
                "strategy": name_strategy(node),
                "stores": name_stored_rows(node),
                "keeps": lifetimes.describe(node),
                "costs": [cost.work for cost in costs[node]],
            }
            for node, number in numbers.items()
        ],
        "repartitions": repartitions,
        "shuffle_topic": view.shuffle_topic if repartitions else None,
        "grows_with": list(dict.fromkeys(growth)),
        "stored_columns": {table: view.fields_of(table) for table in view.tables},
        "table_retentions_ms": {name: table.retention_ms for name, table in view.tables.items() if table.retention_ms},
        "lag_ms": view.declared.lag_ms or None,
        "on_expiry": view.declared.on_expiry,
        "kept_columns": list_kept_columns(view),
        "frozen_steps": [numbers[node] for node in lifetimes.list_frozen_joins()],
        "keeps_frozen_totals": lifetimes.needs_all_totals(),
        "stored_steps": [number for node, number in numbers.items() if name_stored_rows(node)],
        "memory_mb": settings.view_memory_mb,
        "disk_mb": settings.view_disk_mb,
        "result_topic": view.result_topic,
        "partition_key": list(view.layout.partition_key),
        "clustering": list(view.layout.clustering),
        "descending": [name for name, direction in view.layout.clustering_order if direction == "desc"],
        "order": [f"{name} {direction.upper()}" for name, direction in view.layout.sort_order],
        "bucket": view.layout.bucket,
        "key_types": {name: view.layout.cql_types[name] for name in view.layout.partition_key if name != SHARD},
        "cql": format_read_statement(view.layout, keyspace),
        "table_warnings": list(describe_partition_risks(view)),
        "time": view.time,
        "retention_ms": view.layout.retention_ms or None,
    }


def analyze_views(views: Sequence[PlannedView], settings: Settings) -> list[dict[str, Any]]:
    """Describe the deployed plans of some views, and add what workers have ``measured``. Blocking.

    Raises:
        FluvialError: Kafka does not answer.
    """
    from fluvial.base.transport.deployment import read_deployment
    from fluvial.deployment.monitoring.servers import require
    from fluvial.deployment.monitoring.view_costs import find_view_costs
    from fluvial.stream_apps.checkpoints.reading import read_newest_manifests

    require(settings, ["kafka"])
    manifests = read_newest_manifests(settings)
    costs = {cost.view: cost for cost in find_view_costs(manifests, [view.name for view in views])}
    division = read_deployment(settings).division
    descriptions = []
    for view in views:
        cost = costs.get(view.name)
        deployed = view if cost is None else view.as_deployed([cost.digest])
        measured = asdict(cost) if cost is not None and deployed.matches(cost.digest) else None
        description = describe_view(deployed.with_division(division), settings.worker, settings.cassandra.keyspace)
        descriptions.append(description | {"measured": measured})
    return descriptions


def _describe_growth(node: Node, cost: Cost, recent: set[Node]) -> str:
    has_time_limit = recent.issuperset(cost.read_inputs or node.inputs)
    return cost.grows_with + (", however old" if cost.grows_with_history and not has_time_limit else "")


def format_view(view: dict[str, Any]) -> list[str]:
    """Return the lines for what `describe_view` has returned."""
    clustering = [f"{name} DESC" if name in view["descending"] else name for name in view["clustering"]]
    primary_key = ", ".join([f"({', '.join(view['partition_key'])})", *clustering])
    key_types = ", ".join(f"{name} as {cql_type}" for name, cql_type in view["key_types"].items())
    stored = [
        f"every row of {table} ({', '.join(columns)}), in the shared table"
        for table, columns in view["stored_columns"].items()
    ]
    for rows in dict.fromkeys(step["stores"] for step in view["steps"] if step["stores"]):
        numbers = [str(step["step"]) for step in view["steps"] if step["stores"] == rows]
        stored.append(f"the {rows} of step {', '.join(numbers)}")
    facts = {
        "columns": [", ".join(view["columns"])],
        "includes": [", ".join(view["includes"])] if view["includes"] else [],
        "steps": [line for step in view["steps"] for line in _format_step(step)],
        "measured": _format_measured(view) if "measured" in view else [],
        "repartitions": [f"{view['repartitions']}, in {view['shuffle_topic']}" if view["repartitions"] else "none"],
        "cost grows with": view["grows_with"] or ["the changed rows only"],
        "lag": [f"changes wait for up to {format_duration(view['lag_ms'])}"] if view["lag_ms"] else [],
        "memory": [f"what a change reads must fit into {view['memory_mb']:,} MB (worker.view_memory_mb)"],
        "disk": [*stored, f"a cache of up to {view['disk_mb']:,} MB for all views of a worker (worker.view_disk_mb)"],
        "as events expire": _format_expiry(view),
        "needs its input": ["until a checkpoint covers it; a rebuild reads the stored tables"],
        "Cassandra table": [f"{view['view']}, primary key ({primary_key})"],
        "sorted by": [", ".join(view["order"])] if view["order"] else [],
        "read in CQL": [view["cql"], *([f"with {key_types}"] if key_types else [])],
        "warning": [f"it {warning}" for warning in view["table_warnings"]],
        "keeps rows": [_format_retention(view)],
    }
    rows = [("" if index else name, line) for name, lines in facts.items() for index, line in enumerate(lines)]
    return [f"view {view['view']}", *(f"   {line}" for line in aligned_lines(rows))]


def _format_measured(view: dict[str, Any]) -> list[str]:
    if (measured := view["measured"]) is None:
        return ["nothing yet: run `fluvial apply` if the view is new or edited, and wait for a worker's checkpoint"]
    steps = {f"{number}. {view['steps'][number - 1]['strategy']}": cost for number, cost in measured["steps"].items()}
    return format_costs("STEP", steps | {"whole view": measured["total"]})


def _format_retention(view: dict[str, Any]) -> str:
    if not view["retention_ms"]:
        return "as long as its SELECT has them"
    return f"in Cassandra for {format_duration(view['retention_ms'])} after their {view['time']}; other views read all"


def _format_expiry(view: dict[str, Any]) -> list[str]:
    retentions = view["table_retentions_ms"]
    lines = [f"{table} keeps its events for {format_duration(retentions[table])}" for table in retentions]
    lines += [
        f"the view keeps these columns of the expired events of {table} for ever: {', '.join(columns) or 'none'}"
        for table, columns in view["kept_columns"].items()
        if table in retentions
    ]
    lines += [f"in step {number}, an expired event keeps the matches that it had" for number in view["frozen_steps"]]
    lines += [f"step {step['step']} keeps {step['keeps']}" for step in view["steps"] if step["keeps"]]
    if view["keeps_frozen_totals"]:
        lines.append("the first totals of expired events stay for ever, for rebuilds")
    return lines


def _format_step(step: dict[str, Any]) -> list[str]:
    number = step["step"]
    inputs = "" if step["inputs"] in ([], [number - 1]) else f", from {' and '.join(map(str, step['inputs']))}"
    return [f"{number}. {step['description']}{inputs} [{step['strategy']}]", *(f"   {cost}" for cost in step["costs"])]


def describe_saved(catalog: Catalog, names: Collection[str]) -> list[dict[str, Any]]:
    """Return the saved queries and macros among some names as plain values; all of them if there are no names."""
    requested = {name.lower() for name in names}
    views = [view for name, view in catalog.saved_views.items() if name in requested or not requested]
    macros = [macro for name, macro in catalog.macros.items() if name in requested or not requested]
    return [
        *(_describe_saved_query(catalog, view) for view in views),
        *(_describe_macro(catalog, one) for one in macros),
    ]


def _describe_saved_query(catalog: Catalog, saved: SavedQuery) -> dict[str, Any]:
    return {
        "saved_view": saved.name,
        "location": str(saved.declared.location),
        "columns": {column.name: column.type for column in saved.columns},
        "reads": list(saved.sources),
        "included_in": [view.name for view in catalog.views if any(one.name == saved.name for one in view.upstream)],
    }


def _describe_macro(catalog: Catalog, macro: Macro) -> dict[str, Any]:
    return {
        "macro": macro.name,
        "location": str(macro.location),
        "returns": "table" if macro.is_table else "value",
        "calls": [macro.name + form.signature for form in macro.forms],
        "included_in": [
            view.name for view in catalog.views if any(macro in one.macros for one in (view.declared, *view.upstream))
        ],
    }


def format_saved(saved: dict[str, Any]) -> list[str]:
    """Return the lines for one result of `describe_saved`."""
    if "macro" in saved:
        head = f"macro {saved['macro']}"
        facts = {"call": " or ".join(saved["calls"]), "returns": f"a {saved['returns']}"}
    else:
        head = f"saved query {saved['saved_view']}"
        facts = {
            "columns": ", ".join(saved["columns"]) or f'see fluvial sql "DESCRIBE {saved["saved_view"]}"',
            "reads": ", ".join(saved["reads"]) or "no table",
            "stores": "nothing: each statement that reads it computes it",
        }
    facts["declared at"] = saved["location"]
    facts["an edit rebuilds"] = ", ".join(saved["included_in"]) or "no view"
    return [head, *(f"   {line}" for line in aligned_lines(list(facts.items())))]
