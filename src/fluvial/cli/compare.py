"""``fluvial compare``: shows what an edit of a view would do to its rows and alerts, without applying it.

`fluvial.operations.compare` computes the preview, and this module formats it. In the output, LOSES lists what the edit would
destroy, and NEEDS what `fluvial apply` requires before it accepts the edit.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.console import columns, progress
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.operations.compare.results import (
        AlertDifferences,
        ColumnDifference,
        EditPreview,
        PrintedRow,
        RowDifferences,
        ViewPreview,
    )

EXIT_DIFFERENT = 1
MAX_VALUE_LENGTH = 60


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(compare)


def compare(
    view: Annotated[str, typer.Argument(metavar="view", help="The view.")],
    limit: Annotated[int, typer.Option(min=0, help="The number of differing rows to show.")] = 10,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Show what an edit would do to the rows of a view.

    Counts the rows that `fluvial apply` would add, remove and change in the view and in those that read it, and the
    alerts that would fire or resolve. Nothing is changed.

    The exit code is 0 if the rows are equal and 1 if they differ.

    Example: fluvial compare room_day
    """
    preview = _preview_edit(view, limit)
    if as_json:
        typer.echo(json.dumps({"equal": preview.is_equal, **asdict(preview)}, indent=2))
    else:
        typer.echo("\n".join(format_preview(preview)))
    if not preview.is_equal:
        raise typer.Exit(EXIT_DIFFERENT)


def _preview_edit(view: str, limit: int) -> "EditPreview":
    from fluvial.operations.compare.run import preview_edit
    from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog

    settings = settings_for({})
    catalog = load_proposed_catalog(settings)
    with progress() as report:
        return preview_edit(settings, catalog, view, limit, report)


def format_preview(preview: "EditPreview") -> Iterator[str]:
    """Yield the lines of the output for people."""
    for view in preview.views:
        yield from _format_view(view)
        yield ""
    if preview.unchanged:
        yield f"Not affected by the edit: {', '.join(preview.unchanged)}."
    yield from preview.notes
    if any(view.needs for view in preview.views):
        yield "Nothing was changed. `fluvial apply` refuses this edit: see NEEDS."
    elif preview.views:
        yield "Nothing was changed. `fluvial apply` does this."


def _format_view(view: "ViewPreview") -> Iterator[str]:
    rows = view.rows
    counts = f"{rows.added:,} added, {rows.removed:,} removed, {rows.changed:,} changed, {rows.unchanged:,} unchanged"
    yield f"{view.view}{' (new)' if view.is_new else ''}: {counts}"
    if rows.rounded:
        yield f"  {rows.rounded:,} of the unchanged differ by less than a billionth in a sum or mean of doubles"
    if rows.not_compared:
        yield f"  {rows.not_compared:,} not compared, because new events have changed them meanwhile"
    if frozen := view.frozen_rows:
        yield f"  frozen rows, with {frozen.column} before {frozen.before}: {frozen.kept:,} kept, {frozen.removed:,} removed"
    yield from (f"  LOSES {loss}" for loss in view.losses)
    yield from (f"  NEEDS {need}" for need in view.needs)
    if not view.is_new:
        edited = [(one, _describe_edit(one)) for one in rows.columns]
        lines = [(one.name, f"{one.changed:,}", edit) for one, edit in edited if one.changed or edit]
        yield from _format_table(("COLUMN", "CHANGED", "EDIT"), lines)
    yield from _format_table(("EXAMPLE", "ROW", "CHANGE"), list(_list_examples(rows)))
    if view.alerts is not None:
        yield from _format_alerts(view.alerts)


def _describe_edit(column: "ColumnDifference") -> str:
    if column.type is None:
        return "dropped"
    if column.former_type is None:
        return "new"
    edits = [f"renamed from {column.former_name}"] if column.former_name != column.name else []
    if column.former_type != column.type:
        edits.append(f"{column.former_type} → {column.type}")
    return ", ".join(edits)


def _list_examples(rows: "RowDifferences") -> Iterator[tuple[str, str, str]]:
    for example in rows.examples:
        before = example.before or {}
        after = example.after or {}
        if example.kind != "changed":
            yield example.kind, _format_values(after or before, after or before), ""
            continue
        names = rows.matched_by or [name for name in after if name not in example.columns]
        changes = (
            f"{name}: {_format_value(before.get(name))} → {_format_value(after.get(name))}" for name in example.columns
        )
        yield example.kind, _format_values(after, names), ", ".join(changes)


def _format_alerts(alerts: "AlertDifferences") -> Iterator[str]:
    suppressed = f", {alerts.suppress:,} would be suppressed because they are old" if alerts.suppress else ""
    yield ""
    yield f"  alerts: {alerts.fire:,} would fire, {alerts.resolve:,} would resolve{suppressed}"
    lines = [(example.kind, _format_value(example.key), example.time or "") for example in alerts.examples]
    yield from _format_table(("ALERT", "KEY", "TIME"), lines)


def _format_table(headers: tuple[str, str, str], lines: Sequence[tuple[str, str, str]]) -> Iterator[str]:
    """Yield the lines of an indented table. The last column is left out if it is empty."""
    if lines:
        width = len(headers) if any(line[-1] for line in lines) else len(headers) - 1
        yield ""
        yield from (
            f"  {text}".rstrip() for text in columns(headers[:width], [line[:width] for line in lines]).split("\n")
        )


def _format_values(row: "PrintedRow", names: Iterable[str]) -> str:
    return " ".join(f"{name}={_format_value(row[name])}" for name in names)


def _format_value(text: str | None) -> str:
    """Shorten a value, and quote it if it is ambiguous or has control characters, which must not reach the terminal."""
    if text is None:
        return "null"
    shortened = text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"
    return shortened if shortened.isprintable() and shortened not in ("", "null") else repr(shortened)
