"""``fluvial audit`` and ``fluvial ledger``."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.formats.parsing.timestamps import ms_from_datetime, parse_time
from fluvial.cli.audited_views import format_views
from fluvial.cli.console import columns, print_error, progress
from fluvial.cli.copy_audit_view import format_copies
from fluvial.cli.options import PartitionsOption, partition_range, warn_without_effect
from fluvial.cli.settings import settings_and_catalog, settings_for
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.deployment.ledger.balance import LedgerLine
    from fluvial.operations.audit.results import Audit

WRONG, UNKNOWN = 1, 2
SINK_SECONDS = 30.0
DIFFERENCES = 20
Level = Literal["ONE", "LOCAL_ONE", "TWO", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"]
ByPartitionOption = Annotated[bool, typer.Option("--by-partition", help="Show one line per partition instead of sums.")]

OUTCOMES = ("records", "marks", "aggregated", "duplicates", "dead_lettered")
OPTIONAL_COLUMNS = ("filtered", "skipped")


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(audit)
    app.command()(ledger)


def audit(
    views: Annotated[
        list[str] | None,
        typer.Argument(metavar="views", help="Views to audit. [default: all that the worker runs]"),
    ] = None,
    recompute: Annotated[
        bool, typer.Option("--recompute", help="Recompute the rows from the log and compare every cell in Cassandra.")
    ] = False,
    sample: Annotated[int | None, typer.Option(min=1, help="Check only this many keys, chosen by --seed.")] = None,
    seed: Annotated[int, typer.Option(help="The seed that selects the keys of --sample.")] = 0,
    start: Annotated[
        str | None, typer.Option("--from", help="Start of the range of the rows' times: RFC 3339, a date, -1h, now.")
    ] = None,
    end: Annotated[str | None, typer.Option("--to", help="End of the range, exclusive.")] = None,
    consistency: Annotated[
        Level | None, typer.Option(help="Consistency level. [setting: cassandra.read_consistency]")
    ] = None,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait until the sink has caught up.")] = SINK_SECONDS,
    limit: Annotated[
        int, typer.Option(min=0, help="The maximum number of differences to show for each.")
    ] = DIFFERENCES,
    by_partition: ByPartitionOption = False,
    fmt: Annotated[Literal["table", "json"], typer.Option("--format", help="json is one document.")] = "table",
    partitions: PartitionsOption = None,
) -> None:
    """Verify that the counts, Kafka and Cassandra agree.

    The ledger in the workers' newest checkpoints is compared with the log and with the topics of dead letters, and the
    copy of each external topic with its source. With --recompute, DuckDB runs the SELECT of each view, and its rows are
    compared with Cassandra. Exit codes: 0 correct, 1 problems found, 2 could not be verified, or a view is incomplete.

    Example: fluvial audit building_day --recompute
    """
    from fluvial.operations.audit.auditor import Auditor
    from fluvial.operations.audit.options import AuditSelection, RowAuditOptions, WindowStarts
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    only = {"--sample": sample, "--from": start, "--to": end, "--consistency": consistency}
    given = [name for name, value in only.items() if value is not None]
    if given and not recompute:
        raise typer.BadParameter(f"{given[0]} requires --recompute: add --recompute")
    if not recompute:
        rows_only = {"--seed": seed, "--wait": wait != SINK_SECONDS, "--limit": limit != DIFFERENCES}
        warn_without_effect(rows_only, "without --recompute")
    elif sample is None:
        warn_without_effect({"--seed": seed}, "without --sample")
    try:
        settings = settings_for({"cassandra.read_consistency": consistency})
        now = datetime.now(UTC)
        starts = WindowStarts(
            *(None if text is None else ms_from_datetime(parse_time(text, now)) for text in (start, end))
        )
        rows = RowAuditOptions(AuditSelection(sample, seed, starts), limit, wait) if recompute else None
        with progress() as report:
            found = Auditor(
                settings, load_applied_catalog(settings), views or [], report, partition_range(partitions)
            ).audit(rows)
    except FluvialError as e:
        print_error(e.message, e.hint)
        raise typer.Exit(UNKNOWN) from None
    typer.echo(_audit_as_json(found) if fmt == "json" else _audit_as_text(found, by_partition=by_partition))
    if not found.ok:
        raise typer.Exit(WRONG)
    if found.undecided_views:
        raise typer.Exit(UNKNOWN)


def _audit_as_text(audit: "Audit", *, by_partition: bool) -> str:
    """Format the ledger, then list all problems and notes, and end with a summary."""
    parts = [_ledger_table(audit, by_partition)]
    if wrong := list(_ledger_problems(audit)):
        parts.append("\n".join(wrong))
    if notes := list(_notes(audit)):
        parts.append("\n".join(notes))
    if audit.views:
        parts.append(format_views(audit.views))
    if audit.copies:
        parts.append(format_copies(audit.copies))
    return "\n\n".join([*parts, _verdict(audit)])


def _audit_as_json(audit: "Audit") -> str:
    """Format everything as one JSON document with ``ok``, ``books``, ``copies`` and ``views``."""
    ledgers = [
        asdict(line) | {"ok": not line.problems, "waiting": line.waiting, "gaps": line.log.gaps} for line in audit.lines
    ]
    copies = [asdict(copy) | {"ok": not copy.problems} for copy in audit.copies]
    views = [asdict(view) | {"ok": not view.problems and not view.doubts} for view in audit.views]
    document = {
        "ok": audit.ok and not audit.undecided_views,
        "books": ledgers,
        "copies": copies,
        "views": views,
    }
    return json.dumps(document, default=str)


def _ledger_table(audit: "Audit", by_partition: bool) -> str:
    rows: dict[tuple[str, str], list[int]] = {}
    wrong: set[tuple[str, str]] = set()
    ledgers = [line.ledger for line in audit.lines if line.ledger]
    outcomes = (*OUTCOMES, *(name for name in OPTIONAL_COLUMNS if any(getattr(x, name) for x in ledgers)))
    for line in audit.lines:
        name = line.name, line.topic + (f"[{line.partition}]" if by_partition else "")
        row = rows.setdefault(name, [0] * (len(outcomes) + 2))
        values = [getattr(line.ledger, outcome) if line.ledger else 0 for outcome in outcomes]
        for i, value in enumerate([*values, line.log.present, line.waiting]):
            row[i] += value
        if line.problems:
            wrong.add(name)
    titles = [
        "NAME",
        "TOPIC",
        "READ",
        *(f.upper().replace("_", "-") for f in outcomes[1:]),
        "IN LOG",
        "WAITING",
        "VERDICT",
    ]
    message = [[*name, *(f"{v:,}" for v in row), "WRONG" if name in wrong else "adds up"] for name, row in rows.items()]
    return columns(titles, message)


def _ledger_problems(audit: "Audit") -> Iterator[str]:
    for line in audit.lines:
        for problem in line.problems:
            yield f"{line.name} {line.topic}[{line.partition}]: {problem}"


def _notes(audit: "Audit") -> Iterator[str]:
    empty = sum(line.ledger is None for line in audit.lines)
    if empty:
        yield f"{empty} partitions have no checkpoint yet."
    yield from dict.fromkeys(
        f"{line.topic}[{line.partition}]: {note}" for line in audit.lines if line.ledger for note in line.notes
    )


def _verdict(audit: "Audit") -> str:
    if audit.ok and audit.undecided_views:
        return f"Not verified: {', '.join(audit.undecided_views)}. No other problems were found."
    if audit.ok:
        read = sum({(line.topic, line.partition): line.log.present for line in audit.lines}.values())
        compared = ""
        if audit.views:
            compared += f"; {sum(view.equal for view in audit.views):,} rows of views are equal"
        if unchecked := sum(sum(view.not_compared.values()) for view in audit.views):
            compared += f"; {unchecked:,} rows not compared"
        if skipped := [copy.topic for copy in audit.copies if copy.skip_reason]:
            compared += f"; copies not compared: {', '.join(skipped)}"
        if audit.uncompared_views:
            compared += "; the rows of views were not compared"
        scope = " in the ledger" if audit.uncompared_views else ""
        return f"No problems found{scope}: {read:,} records in the log, each with one outcome{compared}."
    ledgers = sum(len(line.problems) for line in audit.lines)
    counts = [f"{ledgers} in the ledger"]
    if audit.views:
        counts.append(f"{sum(view.problems for view in audit.views)} in the views")
    if audit.copies:
        counts.append(f"{sum(copy.problems for copy in audit.copies)} in the copies")
    return f"Problems found: {', '.join(counts)}."


def ledger(
    fmt: Annotated[Literal["table", "json"], typer.Option("--format", help="json is one object per line.")] = "table",
    by_partition: ByPartitionOption = False,
) -> None:
    """Count aggregated, duplicate and rejected records.

    Every record is accounted for: records = marks + aggregated + duplicates + dead-lettered + filtered.

    The counts are from the workers' newest checkpoints. BEHIND counts newer records in the log. MARKS are records without
    a value. Some columns are shown only if needed: FILTERED counts records that are not meant for a view, and SKIPPED are
    offsets that were deleted before they were read and that an operator decided to skip. The exit code is 1 if the
    counts do not add up.

    Example: fluvial ledger --by-partition
    """
    from fluvial.deployment.ledger.balance import read_ledger

    settings, catalog = settings_and_catalog()
    lines = read_ledger(settings, catalog)
    if fmt == "json":
        for line in lines:
            typer.echo(json.dumps(asdict(line) | {"adds_up": line.adds_up}))
    else:
        _table(lines, by_partition)
    if not all(line.adds_up for line in lines):
        raise typer.Exit(1)


def _table(lines: "list[LedgerLine]", by_partition: bool) -> None:
    rows: dict[tuple[str, str], list[int]] = {}
    wrong: set[tuple[str, str]] = set()
    shown = (*OUTCOMES, *(name for name in OPTIONAL_COLUMNS if any(getattr(line, name) for line in lines)))
    for line in lines:
        name = line.name, line.topic + (f"[{line.partition}]" if by_partition else "")
        row = rows.setdefault(name, [0] * (len(shown) + 1))
        for i, value in enumerate([*(getattr(line, c) for c in shown), line.end - line.covered]):
            row[i] += value
        if not line.adds_up:
            wrong.add(name)
    if not rows:
        typer.echo("No checkpoints yet: run `fluvial worker` or `fluvial run`.", err=True)
        return
    titles = ["NAME", "TOPIC", *(c.upper().replace("_", "-") for c in shown), "BEHIND", "ADDS UP"]
    cells = [[*name, *(f"{v:,}" for v in row), "NO" if name in wrong else "yes"] for name, row in rows.items()]
    typer.echo(columns(titles, cells))
