"""``fluvial replay``, ``fluvial promote``, and the part of ``fluvial compare`` for side tables."""

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.base.diagnostics.progress import ProgressMetrics
from fluvial.base.formats.parsing.timestamps import iso_from_ms, ms_from_datetime, parse_duration_ms, parse_time
from fluvial.cli.console import columns, confirm, progress
from fluvial.cli.engine import SideTableRequest
from fluvial.cli.options import HttpPortOption, YesOption, existing_archive, warn_without_effect
from fluvial.cli.settings import settings_and_catalog, settings_for

if TYPE_CHECKING:
    from fluvial.pipelines.replay.plan import ReplayPlan
    from fluvial.pipelines.replay.promotion import Promotion
    from fluvial.pipelines.replay.ranges import Lateness
    from fluvial.pipelines.replay.run import ReplaySummary
    from fluvial.pipelines.replay.side_comparison import SideTableComparison

# The rows are published, but no sink has written them.
EXIT_NOT_IN_TABLE = 3

Table = Annotated[str, typer.Argument(metavar="pipeline", help="The pipeline, e.g. sensor_minute.")]
Suffix = Annotated[str, typer.Argument(help="The suffix of the side table, as in `fluvial replay --into`.")]
From = Annotated[
    str | None, typer.Option("--from", help="Start of the range of window starts. [default: the replay's]")
]
To = Annotated[str | None, typer.Option("--to", help="End of the range, exclusive. [default: the replay's]")]
Drop = Annotated[bool, typer.Option("--drop", help="Drop the side table afterwards.")]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(replay)
    app.command()(promote)


def replay(
    pipeline: Annotated[str, typer.Argument(help="A pipeline, e.g. sensor_minute.")],
    start: Annotated[
        str | None,
        typer.Option("--from", help="Start of the range of event times: 2026-03-01T12:00:00Z, 2026-03-01, or -1h."),
    ] = None,
    end: Annotated[str | None, typer.Option("--to", help="End of the range, exclusive. [default: now]")] = None,
    lateness: Annotated[
        str, typer.Option(help="Allowed lateness: unlimited, declared, or a duration like 1h.")
    ] = "unlimited",
    rate: Annotated[float, typer.Option(min=0, help="Maximum records to read per second; 0 is no limit.")] = 0,
    workers: Annotated[int, typer.Option(min=1, max=64, help="Partitions to process in parallel.")] = 2,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Read and compare, but write nothing.")] = False,
    into: Annotated[
        str, typer.Option(metavar="SUFFIX", help="Write to a side table instead: the Cassandra table PIPELINE_SUFFIX.")
    ] = "",
    resume: Annotated[bool, typer.Option("--resume", help="Continue the newest unfinished replay.")] = False,
    across_partitions: Annotated[
        bool, typer.Option("--across-partitions", help="Combine a key's events from all partitions.")
    ] = False,
    incomplete: Annotated[
        bool, typer.Option("--incomplete", help="Continue even if retention has deleted records of the range.")
    ] = False,
    archive: Annotated[
        str | None,
        typer.Option(
            parser=existing_archive,
            metavar="PLACE",
            help="Read the files of `fluvial archive` instead of the topic: a directory, s3://, gs://, az:// or hdfs:// URL.",
        ),
    ] = None,
    http_port: HttpPortOption = None,
) -> None:
    """Recompute a time range of a pipeline, with its late events.

    It does not apply to SQL views, which take late events by themselves. `fluvial apply --rebuild VIEW` recomputes one,
    and docs/backfills.md shows how to replay events into a table.

    Only rows that differ are written.

    Workers and sinks continue meanwhile. The new rows have a higher generation, so they replace the old ones. Rows
    outside of the range and open windows do not change. Exit code 3 means that the rows are in the result topic, but
    that no sink has written them to Cassandra.

    Example: fluvial replay sensor_minute --from 2026-03-01 --to 2026-03-02 --dry-run
    """
    import asyncio

    from fluvial.deployment.monitoring.health import monitored
    from fluvial.pipelines.replay.plan import ReplayRequest
    from fluvial.pipelines.replay.run import ReplayRun
    from fluvial.stream_apps.log.replays import ReplayError
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    if start is None and not resume:
        raise ReplayError("--from is missing", hint=f"for example `fluvial replay {pipeline} --from -1d --dry-run`")
    if dry_run and resume:
        raise ReplayError("--dry-run cannot be combined with --resume", hint="remove one of them")
    if resume:
        warn_without_effect(
            {
                "--from": start,
                "--to": end,
                "--lateness": lateness != "unlimited",
                "--across-partitions": across_partitions,
                "--incomplete": incomplete,
            },
            "with --resume, which keeps what the replay was started with",
        )
    settings = settings_for({"watch.port": http_port})
    now = datetime.now(UTC)
    begin, until = (ms_from_datetime(parse_time(text, now)) for text in (start or "now", end or "now"))
    request = ReplayRequest(
        pipeline=pipeline, begin=begin, end=until, lateness=_lateness(lateness), rate=rate, workers=workers, into=into,
        across_partitions=across_partitions, incomplete=incomplete, archive=archive,
    )  # fmt: skip
    with progress() as report:
        steps = ProgressMetrics(report)
        run = ReplayRun(settings, load_applied_catalog(settings), request, report=steps, on_plan=_show_plan)

        async def watched_run() -> "ReplaySummary":
            async with monitored(settings.watch, "replay", lambda: None, steps.collect):
                return await run.run(dry=dry_run, resume=resume)

        try:
            summary = asyncio.run(watched_run())
        except KeyboardInterrupt:
            if not dry_run:
                typer.echo(f"Interrupted. Continue with `fluvial replay {pipeline} --resume`.", err=True)
            raise
    _show_summary(summary, dry_run)
    if summary.in_table is False:
        raise typer.Exit(EXIT_NOT_IN_TABLE)


def _lateness(text: str) -> "Lateness":
    return "declared" if text == "declared" else "unlimited" if text == "unlimited" else parse_duration_ms(text)


def _show_plan(plan: "ReplayPlan") -> None:
    topic = plan.pipeline.source
    for note in plan.notes:
        typer.echo(f"{note[0].upper()}{note[1:]}.", err=True)
    width = max(len(f"{topic}[{p}]") for p in plan.stretches)
    for p, (first, end) in sorted(plan.stretches.items()):
        offsets = f"offsets {first:,} to {end - 1:,}" if end > first else "nothing"
        typer.echo(f"  {f'{topic}[{p}]':<{width}}  {offsets}", err=True)


def _show_summary(summary: "ReplaySummary", dry: bool) -> None:
    s = summary
    name = s.plan.pipeline.name
    rate = s.records / s.read_seconds if s.read_seconds else 0
    verb = "would be" if dry else "are"
    typer.echo(f"{s.records:,} records of {s.plan.pipeline.source} read in {s.read_seconds:.1f} s ({rate:,.0f}/s).")
    typer.echo(f"  {s.counts.windows:>12,}  windows of {name} computed" + _with_late(s.counts.late_events))
    into_side_table = s.destination != s.plan.pipeline.result_topic
    typer.echo(f"  {s.tally.changed:>12,}  rows " + (f"differ from {name}'s" if into_side_table else f"{verb} changed"))
    typer.echo(f"  {s.tally.added:>12,}  rows " + (f"are not in {name}" if into_side_table else f"{verb} added"))
    typer.echo(f"  {s.tally.unchanged:>12,}  rows are " + (f"equal to {name}'s" if into_side_table else "unchanged"))
    if s.tally.earlier:
        typer.echo(f"  {s.tally.earlier:>12,}  rows were written before the interruption")
    if s.tally.expired:
        typer.echo(f"  {s.tally.expired:>12,}  rows are past the table's retention and not written")
    if s.counts.open_windows:
        typer.echo(f"  {s.counts.open_windows:>12,}  windows are still open; the worker will write them")
    if s.counts.open_split_windows:
        typer.echo(
            f"  {s.counts.open_split_windows:>12,}  of them have keys with events in several partitions, so their rows may be "
            "incomplete: repeat the replay when they have closed"
        )
    if s.tally.merged:
        typer.echo(f"  {s.tally.merged:>12,}  rows {verb} deleted: they are part of a longer session")
    if s.bad_records:
        typer.echo(f"  {s.bad_records:>12,}  records are invalid: see {s.plan.pipeline.source}.dead-letter")
    if s.kept:
        typer.echo(f"  {s.kept:>12,}  rows in the table do not follow from this log and remain unchanged, for example:")
        for key in s.kept_keys:
            typer.echo(f"                  {key}")
    # Latest rows keep the worker's generation.
    written = "The result" if s.plan.pipeline.window.keeps_only_newest else f"Generation {s.generation}"
    if dry:
        typer.echo("Nothing was written.")
    elif s.in_table is False:
        typer.echo(f"{written} is in {s.destination}, but no sink is writing it to Cassandra: start `fluvial sink`.")
    elif s.in_table is None and not into_side_table:
        typer.echo("The table is up to date: nothing was written.")
    else:
        typer.echo(f"{written} is in {s.destination}.")


def _with_late(events: int) -> str:
    return f", {events:,} late {'event' if events == 1 else 'events'} included" if events else ""


def compare(request: SideTableRequest) -> bool:
    """Do the work of `fluvial compare` for a pipeline, and return whether the tables are equal."""
    from fluvial.pipelines.replay.side_tables import drop_side_table

    settings = settings_for({})
    found = _compared(request.table, request.suffix, request.start, request.end)
    if request.as_json:
        typer.echo(json.dumps(_as_json(found, request.limit)))
    else:
        _show_comparison(found, request.limit)
    if request.drop:
        drop_side_table(settings, request.table, request.suffix)
        typer.echo(f"Dropped table {found.side}.", err=True)
    return found.equal


def promote(
    table: Table,
    suffix: Suffix,
    start: From = None,
    end: To = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what differs.")] = False,
    yes: YesOption = False,
    drop: Drop = False,
) -> None:
    """Publish a side table's corrected rows to its pipeline.

    The rows get a new generation, and the sinks write them to the pipeline's Cassandra table.

    Exit code 3 means that the rows are in the result topic, but that no sink has written them to Cassandra.

    Example: fluvial promote sensor_minute fixed --dry-run
    """
    import asyncio

    from fluvial.deployment.provision.lease import hold_command_lease
    from fluvial.pipelines.replay.promotion import promote_rows, wait_for_table
    from fluvial.pipelines.replay.side_tables import drop_side_table

    settings, catalog = settings_and_catalog()
    if dry_run:
        _show_comparison(_compared(table, suffix, start, end), 0)
        return
    with hold_command_lease(settings, "fluvial promote"):
        with progress() as report:
            settled = asyncio.run(wait_for_table(settings, catalog, table, report=report))
        comparison = _compared(table, suffix, start, end)
        _show_comparison(comparison, 0)
        rows = comparison.to_promote(settled=settled)
        if len(rows):
            if not yes:
                confirm(f"Publish {len(rows):,} rows of {comparison.side}?")
            with progress() as report:
                promotion = asyncio.run(promote_rows(settings, catalog, comparison, rows, report=report))
            _show_promotion(table, promotion)
        else:
            typer.echo("Nothing to promote.")
        if drop:
            drop_side_table(settings, table, suffix)
            typer.echo(f"Dropped table {comparison.side}.", err=True)


def _show_promotion(table: str, promotion: "Promotion") -> None:
    """End the command unless the rows are in the table."""
    typer.echo(f"{promotion.rows:,} rows published under generation {promotion.generation}.")
    for name in promotion.unreached:
        typer.echo(f"{name} merges states that a side table lacks: `fluvial replay {table}` corrects it.", err=True)
    if not promotion.in_table:
        typer.echo("No sink has written them to Cassandra: start `fluvial sink`.")
        raise typer.Exit(EXIT_NOT_IN_TABLE)


def _compared(table: str, suffix: str, start: str | None, end: str | None) -> "SideTableComparison":
    from fluvial.pipelines.replay.side_comparison import compare_side_table

    now = datetime.now(UTC)
    begin, until = (None if text is None else ms_from_datetime(parse_time(text, now)) for text in (start, end))
    return compare_side_table(settings_for({}), table, suffix, begin, until)


def _show_comparison(found: "SideTableComparison", limit: int) -> None:
    f, name = found.differences, found.table.name
    typer.echo(
        f"{name} and {found.side}, windows from {iso_from_ms(found.span.begin)} to {iso_from_ms(found.span.end)}:"
    )
    for count, label in (
        (len(f.same), "rows are equal"),
        (len(f.changed), "rows differ"),
        (len(found.only_table), f"rows are only in {name}"),
        (len(f.right), f"rows are only in {found.side}"),
    ):
        typer.echo(f"  {count:>12,}  {label}")
    if found.not_final:
        typer.echo(f"  {found.not_final:>12,}  rows of {name} are not final yet; the worker will complete them")
    changes = found.changes(limit)
    if changes:
        rows = [
            [*map(str, c.key), iso_from_ms(c.window_start), c.column, _cell(c.table), _cell(c.side)] for c in changes
        ]
        key = [*(n for n, _ in found.table.key), *found.table.then]
        headers = [*map(str.upper, key), "WINDOW_START", "COLUMN", name, found.side]
        typer.echo(columns(headers, rows))
        left = len(f.changed) - limit
        if left > 0:
            typer.echo(f"… and {left:,} more rows: increase --limit")


def _cell(value: object) -> str:
    return "-" if value is None else f"{value:.12g}" if isinstance(value, float) else str(value)


def _as_json(found: "SideTableComparison", limit: int) -> dict[str, object]:
    f = found.differences
    differing = [
        {
            "key": list(c.key), "window_start": iso_from_ms(c.window_start), "column": c.column,
            "table": c.table, "side_table": c.side,
        }
        for c in found.changes(limit)
    ]  # fmt: skip
    return {
        "table": found.table.name,
        "side_table": found.side,
        "from": iso_from_ms(found.span.begin),
        "to": iso_from_ms(found.span.end),
        "equal": found.equal,
        "same": len(f.same),
        "changed": len(f.changed),
        "only_table": len(found.only_table),
        "only_side_table": len(f.right),
        "not_final": found.not_final,
        "differences": differing,
    }
