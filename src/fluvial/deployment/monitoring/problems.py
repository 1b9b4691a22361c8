"""Says what needs attention, by the names of tables and views. ``fluvial status``, ``doctor`` and the page show this list.

`assess` derives the list from a `DeploymentStatus`, without asking any server. In that status, ``ways`` has the topics of each
view, and a server's ``told`` is its description or the reason for its failure.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.base.diagnostics.counts import count_of, join_names
from fluvial.base.formats.division import remove_division_number
from fluvial.deployment.monitoring.observations import DeploymentStatus, Problem, ViewHealth
from fluvial.deployment.monitoring.servers import SLOW_HINT
from fluvial.deployment.monitoring.view_health import LATE_SECONDS, judge_views
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX

_HIDDEN_ERROR = "`fluvial status` shows the error, as does the API for a key that may read all-tables"


def assess(status: DeploymentStatus) -> DeploymentStatus:
    """Add the states of the views, and the problems with the most severe first."""
    status = replace(status, views=judge_views(status))
    problems = [
        *_check_servers(status),
        *_check_pauses(status),
        *status.inspection.problems,
        *_check_deployed(status),
        *_check_services(status),
        *_check_views(status),
        *(problem for role in ("copier", "worker", "sink") for problem in _check_lag(status, role)),
        *_check_records(status),
    ]
    return replace(status, problems=tuple(sorted(problems, key=lambda problem: problem.level != "error")))


def hide_record_errors(status: DeploymentStatus) -> DeploymentStatus:
    """Return a status for readers who may not see events. The errors of dead letters and of pauses can quote their values."""
    if reasons := status.inspection.dead_letter_reasons:
        hidden = tuple(replace(reason, example=_HIDDEN_ERROR) for reason in reasons)
        status = replace(status, inspection=replace(status.inspection, dead_letter_reasons=hidden))
    if not status.paused_inputs and not status.paused_views:
        return status
    inputs = tuple(replace(paused, problem=_HIDDEN_ERROR) for paused in status.paused_inputs)
    views = tuple(replace(paused, reason=_HIDDEN_ERROR) for paused in status.paused_views)
    return assess(replace(status, paused_inputs=inputs, paused_views=views))


def _check_servers(status: DeploymentStatus) -> Iterator[Problem]:
    for server in status.servers:
        if server.state == "down":
            yield Problem(f"{server.name} is not healthy ({server.told})", "run fluvial doctor", level="error")
        if server.is_slow:
            yield Problem(f"{server.name} is slow ({server.told})", SLOW_HINT)
    if partitions := sum(topic.under_replicated for topic in status.topics):
        what = f"kafka lacks replicas of {count_of(partitions, 'partition')}"
        yield Problem(
            what, "check its brokers", "losing another broker may lose acknowledged events", "topics", "error"
        )


def _check_pauses(status: DeploymentStatus) -> Iterator[Problem]:
    for paused in status.paused_inputs:
        name = name_topic(status, paused.topic.removesuffix(SOURCE_SUFFIX))
        what = f"the {paused.role} has paused {name} in {count_of(paused.partitions, 'partition')}"
        if readers := [reader for reader in paused.readers if reader != name]:
            what += f", and with it {join_names(readers)}"
        why = "its records wait in Kafka; everything else goes on"
        yield Problem(f"{what} ({paused.problem})", paused.remedy, why, "input", "error")


def _check_deployed(status: DeploymentStatus) -> Iterator[Problem]:
    """Yield one problem for all the topics, schemas and tables that new declarations lack, instead of one for each."""
    missing_parts = status.inspection.missing_parts
    names = [view.view for view in status.views if view.state == "not deployed"]
    if names:
        summary = Problem(f"{_name_views(names)} not deployed", "run fluvial apply", "no rows are computed", "views")
    elif missing_parts and not status.groups:
        summary = Problem("nothing is deployed", "run fluvial up FILE.sql, or fluvial init", area="topics")
    else:
        yield from missing_parts
        return
    yield replace(summary, details=missing_parts)


def _check_services(status: DeploymentStatus) -> Iterator[Problem]:
    for role in dict.fromkeys(group.role for group in status.groups if not group.members):
        yield Problem(f"no {role} is running", f"start fluvial run or fluvial {role}", "events wait in Kafka", "groups")
    for task in status.failing_tasks:
        subjects = f" ({join_names([name_topic(status, one) for one in task.subjects])})" if task.subjects else ""
        age = f"has been failing for {task.seconds // 60:,.0f} min" if task.seconds >= 60 else "keeps failing"
        what = f"a task of the {task.role} {age}: {task.consequence}{subjects}"
        yield Problem(what, task.error, f"the {task.role} keeps trying; its log has the details", "tasks")


def _check_views(status: DeploymentStatus) -> Iterator[Problem]:
    """Yield one line for all views with the same problem."""
    details = defaultdict[tuple[str, str], dict[str, Problem | None]](dict)
    for paused in status.paused_views:
        problem = Problem(paused.problem, paused.reason, "it gets no new rows until a retry succeeds", "views")
        details["paused", paused.reason][paused.view] = problem
    for one in status.incomplete_views:
        problem = Problem(one.problem, one.hint, "its rows differ from its SELECT over all records", "views")
        remedy = "run fluvial plan" if one.is_stopped else "run fluvial doctor"
        details[f"incomplete, lacking {one.lacks[0]}", remedy][one.view] = problem
    for view in status.views:
        if state_and_remedy := _describe_state(status, view):
            details[state_and_remedy][view.view] = None
    for (state, remedy), by_view in details.items():
        what = f"{_name_views(list(by_view))} {state}"
        yield Problem(what, remedy, area="views", details=tuple(filter(None, by_view.values())))


def _name_views(names: Sequence[str]) -> str:
    return f"view {names[0]} is" if len(names) == 1 else f"views {join_names(names)} are"


def _describe_state(status: DeploymentStatus, view: ViewHealth) -> tuple[str, str] | None:
    """Return the words for a view's state and the remedy; None if the state needs no line, or another check reports it."""
    has_worker = any(group.role == "worker" and group.members for group in status.groups)
    match view.state:
        case "building":
            return "being built", "run fluvial apply, unless it is running"
        case "not running" if has_worker:
            return "not run by the workers", "see fluvial plan, and their log"
        case "slow":
            culprit = next(cost.slowed_by for cost in status.view_costs if cost.view == view.view)
            return "slow", f"see fluvial explain {culprit} --analyze"
        case "behind":
            return f"behind, waiting for {view.cause}", ""
    return None


def _check_lag(status: DeploymentStatus, role: str) -> Iterator[Problem]:
    paused_topics = {paused.read_topic for paused in status.paused_inputs if paused.role == role}
    running = [one for one in status.groups if one.role == role and one.members and one.topic not in paused_topics]
    lags = sorted(((group.lag_seconds or 0.0, group.topic) for group in running), reverse=True)
    if names := [name_topic(status, topic) for seconds, topic in lags if seconds > LATE_SECONDS]:
        remedy = "" if role == "copier" else f"start more {role}s if that grows"
        yield Problem(f"the {role} is {format_age(lags[0][0])} behind in {join_names(names)}", remedy, area="groups")


def _check_records(status: DeploymentStatus) -> Iterator[Problem]:
    if wrong := [line.name for line in status.ledger if not line.adds_up]:
        what = f"not all records of {join_names(wrong)} are accounted for"
        yield Problem(what, "run fluvial audit", "records may be lost or counted twice", "ledger", "error")
    for table in status.stored_tables:
        yield from (Problem(warning, area="tables") for warning in table.warnings)
    if counts := count_open_letters(status):
        names = [name for name, _ in counts.most_common()]
        what = f"{count_of(counts.total(), 'open dead letter')} of {join_names(names)}"
        remedy = "see fluvial dead-letters list, then redrive or discard them"
        yield Problem(what, remedy, "no table or view has these records", "letters")


def count_open_letters(status: DeploymentStatus) -> Counter[str]:
    """Return the numbers of open dead letters, by the names that users know."""
    counts = Counter[str]()
    for topic, count in status.inspection.open_dead_letters.items():
        counts[name_topic(status, topic.removesuffix(SOURCE_SUFFIX))] += count
    return counts


def name_topic(status: DeploymentStatus, topic: str) -> str:
    """Return what users call the content of a topic: its table or view."""
    for table in status.stored_tables:
        if remove_division_number(topic) == table.topic:
            return table.name
    for route in status.ways:
        if topic == route.result_topic:
            return route.view
    return "the steps of views" if topic.endswith(".shuffle") else topic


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
