"""Says what needs attention, by the names of tables and views. ``fluvial status`` and the web page show the same list."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.diagnostics.counts import count_of
from fluvial.formats.division import remove_division_number
from fluvial.operations.monitoring.observations import PipelineView, Problem, ViewHealth
from fluvial.operations.monitoring.servers import SLOW_HINT
from fluvial.operations.monitoring.view_health import LATE_SECONDS, judge_views

MAX_NAMES = 3


def assess(status: PipelineView) -> PipelineView:
    """Add the states of the views, and the problems with the most severe first."""
    status = replace(status, views=judge_views(status))
    errors = [Problem(text, "error") for text in _list_errors(status)]
    return replace(status, problems=(*errors, *map(Problem, _list_warnings(status))))


def _list_errors(status: PipelineView) -> Iterator[str]:
    for server in status.servers:
        if server.state == "down":
            yield f"{server.name} is not healthy ({server.told}): run fluvial doctor"
    if wrong := [line.pipeline for line in status.ledger if not line.adds_up]:
        yield f"the ledger of {join_names(wrong)} does not add up: run fluvial audit"


def _list_warnings(status: PipelineView) -> Iterator[str]:
    for server in status.servers:
        if server.is_slow:
            yield f"{server.name} is slow ({server.told}): {SLOW_HINT}"
    stopped_roles = dict.fromkeys(group.role for group in status.groups if not group.members)
    for role in stopped_roles:
        yield f"no {role} is running: start fluvial run or fluvial {role}"
    yield from _describe_views(status)
    for role in ("copier", "worker", "sink"):
        yield from _describe_lag(status, role)
    for table in status.stored_tables:
        yield from table.warnings
    if lines := [line for line in status.ledger if line.unrepairable]:
        events = count_of(sum(line.unrepairable for line in lines), "late event")
        yield f"{events} of {join_names([line.pipeline for line in lines])} cannot be repaired: run fluvial audit"
    if partitions := sum(topic.under_replicated for topic in status.topics):
        yield f"kafka lacks replicas of {count_of(partitions, 'partition')}: check its brokers"


def _describe_views(status: PipelineView) -> Iterator[str]:
    """Yield one line for all views with the same problem."""
    names_by_problem = defaultdict[str, list[str]](list)
    for paused in status.paused_views:
        names_by_problem[f"paused: {paused.reason}"].append(paused.view)
    for incomplete in status.incomplete_views:
        names_by_problem[f"incomplete, lacking {incomplete.lacks[0]}: run fluvial doctor"].append(incomplete.view)
    for view in status.views:
        if problem := _describe_state(status, view):
            names_by_problem[problem].append(view.view)
    for problem, names in names_by_problem.items():
        yield f"view {names[0]} is {problem}" if len(names) == 1 else f"views {join_names(names)} are {problem}"


def _describe_state(status: PipelineView, view: ViewHealth) -> str | None:
    has_worker = any(group.role == "worker" and group.members for group in status.groups)
    match view.state:
        case "not deployed":
            return "not deployed: run fluvial apply"
        case "building":
            return "being built: run fluvial apply, unless it is running"
        case "not running" if has_worker:
            return "not run by the workers: see fluvial plan, and their log"
        case "slow":
            culprit = next(cost.slowed_by for cost in status.view_costs if cost.view == view.view)
            return f"slow: see fluvial explain {culprit} --analyze"
        case "behind":
            return f"behind, waiting for {view.cause}"
    return None


def _describe_lag(status: PipelineView, role: str) -> Iterator[str]:
    running = [group for group in status.groups if group.role == role and group.members]
    lags = sorted(((group.lag_seconds or 0.0, group.topic) for group in running), reverse=True)
    if names := [name_topic(status, topic) for seconds, topic in lags if seconds > LATE_SECONDS]:
        advice = "" if role == "copier" else f": start more {role}s if that grows"
        yield f"the {role} is {format_age(lags[0][0])} behind in {join_names(names)}{advice}"


def name_topic(status: PipelineView, topic: str) -> str:
    """Return what users call the content of a topic: its table, view or pipeline."""
    for table in status.stored_tables:
        if remove_division_number(topic) == table.topic:
            return table.name
    for route in status.ways:
        if topic == route.result_topic:
            return route.pipeline
    return "the steps of views" if topic.endswith(".shuffle") else topic


def join_names(names: Sequence[str]) -> str:
    """List the first few of some names, each once."""
    shown = list(dict.fromkeys(names))
    if len(shown) > MAX_NAMES + 1:
        shown[MAX_NAMES:] = [f"{len(shown) - MAX_NAMES} more"]
    *others, last = shown
    return f"{', '.join(others)} and {last}" if others else last


def format_age(seconds: float | None) -> str:
    """Format a duration in its two largest units."""
    if seconds is None:
        return "?"
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms" if seconds else ""
    whole = round(seconds)
    for unit, size, smaller, small in (("d", 86_400, "h", 3_600), ("h", 3_600, "min", 60), ("min", 60, "s", 1)):
        if whole >= size:
            return f"{whole // size} {unit} {whole % size // small} {smaller}"
    return f"{whole} s"
