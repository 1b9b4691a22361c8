"""``fluvial audit`` and ``fluvial ledger``: check that every record is accounted for, and that the rows of views are right."""

import json
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Annotated, Literal

import typer

from fluvial.base.formats.parsing.timestamps import ms_from_datetime, parse_time
from fluvial.cli.console import print_error, progress
from fluvial.cli.options import PartitionsOption, partition_range, warn_without_effect
from fluvial.cli.settings import settings_and_catalog, settings_for
from fluvial.errors import FluvialError

WRONG, UNKNOWN = 1, 2
SINK_SECONDS = 30.0
DIFFERENCES = 20
Level = Literal["ONE", "LOCAL_ONE", "TWO", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"]
ByPartitionOption = Annotated[bool, typer.Option("--by-partition", help="Show one line per partition instead of sums.")]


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
    wait: Annotated[
        float, typer.Option(min=0, help="Seconds to wait until workers and sinks have caught up.")
    ] = SINK_SECONDS,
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
    from fluvial.cli.audit_report import audit_as_json, audit_as_text
    from fluvial.operations.audit.auditor import Auditor
    from fluvial.operations.audit.options import AuditSelection, RowAuditOptions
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
        begin_ms, end_ms = (None if text is None else ms_from_datetime(parse_time(text, now)) for text in (start, end))
        rows = RowAuditOptions(AuditSelection(sample, seed, begin_ms, end_ms), limit, wait) if recompute else None
        with progress() as report:
            auditor = Auditor(
                settings, load_applied_catalog(settings), views or [], report, partition_range(partitions)
            )
            result = auditor.audit(rows)
    except FluvialError as e:
        print_error(e.message, e.hint)
        raise typer.Exit(UNKNOWN) from None
    typer.echo(audit_as_json(result) if fmt == "json" else audit_as_text(result, by_partition=by_partition))
    if not result.ok:
        raise typer.Exit(WRONG)
    if result.undecided_views:
        raise typer.Exit(UNKNOWN)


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
    from fluvial.cli.ledger_table import LedgerRow, format_ledger
    from fluvial.deployment.ledger.balance import read_ledger

    settings, catalog = settings_and_catalog()
    lines = read_ledger(settings, catalog)
    if fmt == "json":
        for line in lines:
            typer.echo(json.dumps(asdict(line) | {"adds_up": line.adds_up}))
    elif lines:
        topics = (f"{line.topic}[{line.partition}]" if by_partition else line.topic for line in lines)
        rows = [
            LedgerRow(line.name, topic, line, {"behind": line.end - line.covered}, line.adds_up)
            for line, topic in zip(lines, topics, strict=True)
        ]
        typer.echo(format_ledger(rows))
    else:
        typer.echo("No checkpoints yet: run `fluvial worker` or `fluvial run`.", err=True)
    if not all(line.adds_up for line in lines):
        raise typer.Exit(1)
