"""Chooses the column by which the rows of a view are ordered, selected by time, and expired."""

from collections.abc import Mapping, Sequence

from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.plan.views.nodes import is_time


def choose_time(view: View, types: Mapping[str, str], key: Sequence[str], candidates: Sequence[str]) -> str | None:
    """Return the declared column, or else the first candidate outside of the key. ``types`` are those of all columns.

    Raises:
        PipelineError: the declared column cannot be the time, or a view with a retention or a bucket has none.
    """
    if view.time is None:
        time = next((name for name in candidates if name not in key), None)
        if time is None and view.retention_ms:
            problem = f"view {view.name} has no time from which its retention could count"
            view.retention_location.refuse(problem, _suggest_time(types, key))
        if time is None and view.bucket not in (None, "none"):
            problem = f"view {view.name} has no time whose {view.bucket} could be its bucket"
            view.bucket_location.refuse(problem, _suggest_time(types, key))
        return time
    time = find_column(view.time, list(types), view.time_location)
    if not is_time(types[time]):
        problem = f"column {time} is {types[time]}, but a time must be DATE, TIMESTAMP or TIMESTAMPTZ"
        view.time_location.refuse(problem, _suggest_time(types, key))
    if time in key:
        view.time_location.refuse(f"column {time} cannot be both the time and in the key", "remove it from the key")
    return time


def _suggest_time(types: Mapping[str, str], key: Sequence[str]) -> str:
    times = [name for name, sql_type in types.items() if is_time(sql_type)]
    if choices := [f"time = '{name}'" for name in times if name not in key]:
        return f"set {' or '.join(choices)}"
    if times:
        return f"remove {times[0]} from the key, and set time = '{times[0]}'"
    return "select one, such as max(event_time) AS seen, and set time = 'seen'"
