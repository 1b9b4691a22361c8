"""Terminal output that commands share: questions, progress, errors, and aligned columns.

Questions, progress and errors go to stderr, so that stdout contains only data.
"""

import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from fluvial.base.output.text_tables import aligned_lines
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
    from fluvial.producers.files.importing import FileProgress

MAX_FILE_BARS = 10

NUMBERS_SECONDS = 10.0
_NUMBER = re.compile(r"\d[\d,.]*")


def confirm(question: str) -> None:
    """Ask on stderr, and end the command unless the answer is yes."""
    try:
        is_confirmed = typer.confirm(question, err=True)
    except typer.Abort:
        if sys.stdin.isatty():
            raise
        typer.echo(err=True)
        raise FluvialError("standard input has no answer to this question", hint="confirm with --yes") from None
    if not is_confirmed:
        raise typer.Abort


@contextmanager
def progress() -> Iterator["ReportProgress"]:
    """Yield a function that shows `ProgressUpdate`s: progress bars on a terminal, otherwise one line per message."""
    if sys.stderr.isatty():
        with _live() as report:
            yield report
    else:
        yield _plain(time.monotonic())


def _plain(started: float) -> "ReportProgress":
    """Return a function that prints progress as lines, for a log.

    To keep the log short, it reports each tenth of a count, and rarely repeats messages that differ only in numbers.
    """
    last: dict[str, int | str] = {}
    due: dict[tuple[str, str], float] = {}

    def report(step: "ProgressUpdate") -> None:
        change = 10 * step.done // step.total if step.total else step.message
        numbers = not step.total and _NUMBER.search(step.message) is not None
        words, now = (step.subject, _NUMBER.sub("#", step.message)), time.monotonic()
        if last.get(step.subject) == change or (numbers and now < due.get(words, 0.0)):
            return
        last[step.subject] = change
        if numbers:
            due[words] = now + NUMBERS_SECONDS
        counted = f" ({step.done}/{step.total})" if step.total else ""
        sys.stderr.write(f"[{time.monotonic() - started:5.1f} s] {step.subject}: {step.message}{counted}\n")
        sys.stderr.flush()

    return report


@contextmanager
def _live() -> Iterator["ReportProgress"]:
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        Progress,
        SpinnerColumn,
        TaskID,
        TextColumn,
        TimeElapsedColumn,
    )

    class Count(MofNCompleteColumn):
        def render(self, task):  # type: ignore[no-untyped-def]
            return super().render(task) if task.fields["counted"] else ""

    class Bar(BarColumn):
        def render(self, task):  # type: ignore[no-untyped-def]
            return super().render(task) if task.fields["counted"] else ""

    columns = (
        SpinnerColumn(finished_text="[green]✓"),
        TextColumn("{task.fields[subject]:<12} {task.description}"),
        Bar(),
        Count(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True)) as bars:
        tasks: dict[str, TaskID] = {}

        def report(step: "ProgressUpdate") -> None:
            if step.subject not in tasks:
                tasks[step.subject] = bars.add_task("", subject=step.subject, counted=False, total=1)
            finished = step.is_finished or (step.total and step.done == step.total)
            bars.update(
                tasks[step.subject],
                description=step.message,
                counted=bool(step.total),
                total=step.total or 1,
                completed=(step.total or 1) if finished else step.done,
            )

        yield report


@contextmanager
def file_progress() -> Iterator[Callable[["FileProgress"], None]]:
    """Yield a function that shows the progress of an import on stderr, with a bar for each of the last files."""
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        Progress,
        TaskID,
        TaskProgressColumn,
        TextColumn,
        TimeElapsedColumn,
        TimeRemainingColumn,
    )

    console = Console(stderr=True)
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[events]:>12,} events {task.fields[rejected]:>6,} rejected"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=console, disable=not console.is_terminal) as bars:
        tasks = dict[Path, TaskID]()

        def report(p: "FileProgress") -> None:
            if p.path not in tasks:
                tasks[p.path] = bars.add_task(p.path.name, total=p.size, events=0, rejected=0)
            if len(tasks) > MAX_FILE_BARS:
                bars.remove_task(tasks.pop(next(iter(tasks))))
            bars.update(tasks[p.path], completed=p.position, events=p.events, rejected=p.rejected)

        yield report


def columns(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format rows under headers, with numbers aligned to the right."""
    cells = [[str(cell) for cell in row] for row in (headers, *rows)]
    right = [all(row[i].replace(",", "").isdigit() or not row[i] for row in cells[1:]) for i in range(len(headers))]
    return "\n".join(aligned_lines(cells, right))


def print_error(message: str, hint: str) -> None:
    """Print an error and the next step on stderr."""
    typer.secho("Error: ", fg="red", bold=True, nl=False, err=True)
    typer.echo(message, err=True)
    if hint:
        typer.secho("  Try: ", fg="yellow", nl=False, err=True)
        typer.echo(hint, err=True)
