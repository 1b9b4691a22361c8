"""The screen of ``fluvial status``: the verdict, what needs attention, and then as many views as fit."""

import os
import re
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.output.text_tables import aligned_lines
from fluvial.deployment.monitoring.observations import DeploymentStatus, ViewHealth
from fluvial.deployment.monitoring.problems import count_open_letters, format_age, name_topic

UNLIMITED = os.terminal_size((sys.maxsize, sys.maxsize))
_WITHOUT_TERMINAL = (120, 24)
_MIN_WIDTH = 40
_LABEL_WIDTH = 14
_LIST_LINES = 2
_COMMAND = re.compile(r"`fluvial [^`]*`")
# The header, two views, and the names of the others.
_MIN_VIEW_LINES = 3 + _LIST_LINES
_FOOTER = "Everything, with topics and partitions: fluvial status --all"
_VIEW_TITLES = ("VIEW", "STATE", "BEHIND", "% OF A CORE", "CPU SECONDS", "STATE MIB")


def format_summary(status: DeploymentStatus, screen: os.terminal_size | None = None, running_command: str = "") -> str:
    """Format a status, with its problems and the states of its views, to fit ``screen`` (by default the terminal).

    One line stays free for the prompt. A file or pipe gets all problems. ``running_command`` describes the command that is
    changing the deployment, if any.
    """
    has_end = screen is not None or sys.stdout.isatty()
    screen = screen or shutil.get_terminal_size(_WITHOUT_TERMINAL)
    width = max(screen.columns, _MIN_WIDTH)
    facts = [line for label, items in _list_facts(status) for line in _format_list(label, items, width)]
    facts = ["", *_wrap("Running".ljust(_LABEL_WIDTH), running_command, width), *facts, ""]
    footer = [] if screen == UNLIMITED else [_FOOTER]
    verdict = _format_verdict(status)
    free_lines = screen.lines - len([verdict, *facts, *footer]) - 1
    problem_lines = free_lines - (_MIN_VIEW_LINES if status.views else 0) if has_end else sys.maxsize
    problems = _format_problems(status, width, problem_lines)
    views = _format_views(status, width, max(free_lines - len(problems), _MIN_VIEW_LINES))
    return "\n".join([verdict, *problems, *facts, *views, *footer]).rstrip()


def _format_verdict(status: DeploymentStatus) -> str:
    verdict = count_of(len(status.problems), "problem").upper() if status.problems else "No problems"
    if status.views:
        healthy = sum(view.state == "ok" for view in status.views)
        verdict += f", {healthy} of {count_of(len(status.views), 'view')} ok"
    return f"{verdict}   {datetime_from_ms(status.at):%Y-%m-%d %H:%M:%S} UTC"


def _format_problems(status: DeploymentStatus, width: int, max_lines: int) -> list[str]:
    """Return the lines of as many problems as fit. No problem is cut short, because its end has the next step."""
    lines: list[str] = []
    for shown, problem in enumerate(status.problems):
        # A command must stay on one line to be copied.
        text = _COMMAND.sub(lambda command: command[0].replace(" ", "\N{NO-BREAK SPACE}"), problem.text)
        wrapped = [line.replace("\N{NO-BREAK SPACE}", " ") for line in _wrap("! ", text, width)]
        if lines and len(lines) + len(wrapped) >= max_lines:
            return [*lines, f"! and {len(status.problems) - shown} more: fluvial status --all"]
        lines += wrapped
    return lines


def _list_facts(status: DeploymentStatus) -> Iterator[tuple[str, list[str]]]:
    yield "Servers", [f"{server.name} {server.state}" for server in status.servers]
    roles = dict.fromkeys(group.role for group in status.groups)
    yield "Services", [_describe_service(status, role) for role in roles]
    tables = sorted(status.stored_tables, key=lambda table: -table.rows)
    yield "Tables", [f"{table.name} ({count_of(table.rows, 'row')})" for table in tables]
    rates = {name_topic(status, topic.name): topic.per_second for topic in status.topics if topic.role == "events"}
    yield "Not applied", [f"{name} (see fluvial plan)" for name in status.unapplied_files]
    yield "Records/s", [f"{name} ({rate:,.0f})" for name, rate in rates.items() if rate is not None]
    yield "Dead letters", [f"{name} ({count:,})" for name, count in count_open_letters(status).most_common()]


def _describe_service(status: DeploymentStatus, role: str) -> str:
    groups = [group for group in status.groups if group.role == role]
    members = min(group.members for group in groups)
    lag = sum(group.lag for group in groups)
    service = count_of(members, role) if members else f"no {role}"
    return f"{service} ({count_of(lag, 'record')} behind)" if lag else f"{service} (no lag)"


def _format_views(status: DeploymentStatus, width: int, max_lines: int) -> list[str]:
    if not status.views:
        return []
    fits = len(status.views) < max_lines
    shown = len(status.views) if fits else max_lines - 1 - _LIST_LINES
    rows = [_list_cells(status, view) for view in status.views[:shown]]
    table = aligned_lines([_VIEW_TITLES, *rows], [False, False, True, True, True, True])
    others = status.views[shown:]
    label = "Others, ok" if all(view.state == "ok" for view in others) else "Others"
    return [*table, *_format_list(label, [view.view for view in others], width)]


def _list_cells(status: DeploymentStatus, view: ViewHealth) -> list[str]:
    cells = [view.view, view.state, format_age(view.behind_seconds) or "0 s"]
    cost = next((cost.total for cost in status.view_costs if cost.view == view.view), None)
    if cost is None:
        return [*cells, "", "", ""]
    return [*cells, f"{100 * cost.recent_cores:.1f}", f"{cost.cpu_seconds:,.2f}", f"{cost.state_bytes / 2**20:,.2f}"]


def _format_list(label: str, items: Sequence[str], width: int) -> list[str]:
    """Return at most `_LIST_LINES` with the first items, and the number of the others."""
    lines: list[str] = []
    for shown in range(len(items), 0, -1):
        rest = [f"and {len(items) - shown} more"] if shown < len(items) else []
        # Lines only break between items.
        text = ", ".join(item.replace(" ", "\N{NO-BREAK SPACE}") for item in [*items[:shown], *rest])
        lines = _wrap(label.ljust(_LABEL_WIDTH), text, width)
        if len(lines) <= _LIST_LINES:
            break
    return [line.replace("\N{NO-BREAK SPACE}", " ") for line in lines]


def _wrap(prefix: str, text: str, width: int) -> list[str]:
    indent = " " * len(prefix)
    return textwrap.wrap(
        text, width, initial_indent=prefix, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
