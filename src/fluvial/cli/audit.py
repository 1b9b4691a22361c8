"""``fluvial audit`` and ``fluvial ledger``."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from fluvial.base.formats.parsing.timestamps import iso_from_ms, ms_from_datetime, parse_time
from fluvial.base.formats.row_versions import generation_of, offset_of
from fluvial.cli.audited_views import format_views
from fluvial.cli.console import columns, print_error, progress
from fluvial.cli.copy_audit_view import format_copies
from fluvial.cli.options import PartitionsOption, partition_range, warn_without_effect
from fluvial.cli.settings import settings_and_catalog, settings_for
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.deployment.ledger.balance import LedgerLine
    from fluvial.operations.audit.differences import RowDifference
    from fluvial.operations.audit.results import Audit, AuditedRows

WRONG, UNKNOWN = 1, 2
SINK_SECONDS = 30.0
DIFFERENCES = 20
Level = Literal["ONE", "LOCAL_ONE", "TWO", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"]
ByPartitionOption = Annotated[bool, typer.Option("--by-partition", help="Show one line per partition instead of sums.")]

OUTCOMES = ("records", "ticks", "aggregated", "duplicates", "late", "dead_lettered")
# Rows that cannot be compared, by outcome, with the reason.
UNCHECKED_OUTCOMES = {
    "not settled": "not settled: newer than the workers' checkpoints, or not yet in Cassandra",
    "preview of a session": "early rows of sessions",
    "preview of a rollup": "of open rollups that have an ordered aggregate, or whose input the log no longer has",
    "awaiting a repair": "that are not final yet, because they wait for a repair: repeat the audit afterwards",
    "replayed": "written by a replay, which is not recomputed",
    "repaired": "written by a repair, from events that the log no longer has or names",
    "deleted by a repair": "deleted by a repair, because they no longer follow from the events",
    "of an older generation": "of an older generation, not replaced by the current one",
    "older than the log": "older than the log: some of their events may be deleted",
    "expired": "that have expired",
    "dead-lettered by the sink": "dead-lettered by the sink",
    "erased": "deleted by `fluvial erase`",
}

OPTIONAL_COLUMNS = (
    "filtered",
    "unmatched",
    "unmatched_right",
    "further_matches",
    "skipped",
    "repaired",
    "repair_pending",
    "unrepairable",
)


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(audit)
    app.command()(ledger)


def audit(
    pipeline: Annotated[
        list[str] | None,
        typer.Argument(metavar="views", help="Views and pipelines to audit. [default: all that the worker runs]"),
    ] = None,
    recompute: Annotated[
        bool, typer.Option("--recompute", help="Recompute the rows from the log and compare every cell in Cassandra.")
    ] = False,
    sample: Annotated[int | None, typer.Option(min=1, help="Check only this many keys, chosen by --seed.")] = None,
    seed: Annotated[int, typer.Option(help="The seed that selects the keys of --sample.")] = 0,
    start: Annotated[
        str | None, typer.Option("--from", help="Start of the range of window starts: RFC 3339, a date, -1h, now.")
    ] = None,
    end: Annotated[str | None, typer.Option("--to", help="End of the range of window starts, exclusive.")] = None,
    consistency: Annotated[
        Level | None, typer.Option(help="Consistency level. [setting: cassandra.read_consistency]")
    ] = None,
    replicas: Annotated[
        bool, typer.Option("--replicas", help="Read from each node of the data centre separately.")
    ] = False,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait until the sink has caught up.")] = SINK_SECONDS,
    limit: Annotated[
        int, typer.Option(min=0, help="The maximum number of differences to show for each.")
    ] = DIFFERENCES,
    by_partition: ByPartitionOption = False,
    fmt: Annotated[Literal["table", "json"], typer.Option("--format", help="json is one document.")] = "table",
    partitions: PartitionsOption = None,
) -> None:
    """Verify that the counts, Kafka and Cassandra agree.

    The ledger in the workers' newest checkpoints is compared with the log and with the topics of late events and dead
    letters, and the copy of each external topic with its source. With --recompute, an independent implementation
    recomputes the rows from the log and compares them with Cassandra, including write timestamps. For a view, DuckDB
    runs its SELECT. Exit codes: 0 correct, 1 problems found, 2 could not be verified, or a view is incomplete.

    Example: fluvial audit building_day --recompute
    """
    from fluvial.operations.audit.auditor import Auditor
    from fluvial.operations.audit.options import AuditSelection, RowAuditOptions, WindowStarts
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    only = {"--sample": sample, "--from": start, "--to": end, "--consistency": consistency}
    given = [name for name, value in only.items() if value is not None] + ["--replicas"] * replicas
    if given and not recompute:
        raise typer.BadParameter(f"{given[0]} requires --recompute: add --recompute")
    if not recompute:
        rows_only = {"--seed": seed, "--wait": wait != SINK_SECONDS, "--limit": limit != DIFFERENCES}
        warn_without_effect(rows_only, "without --recompute")
    elif sample is None:
        warn_without_effect({"--seed": seed}, "without --sample")
    if replicas and consistency is not None:
        raise typer.BadParameter("--replicas cannot be combined with --consistency: each node is read separately")
    try:
        settings = settings_for({"cassandra.read_consistency": consistency})
        now = datetime.now(UTC)
        starts = WindowStarts(
            *(None if text is None else ms_from_datetime(parse_time(text, now)) for text in (start, end))
        )
        level = settings.cassandra.read_consistency
        rows = (
            RowAuditOptions(AuditSelection(sample, seed, starts), level, replicas, limit, wait) if recompute else None
        )
        with progress() as report:
            found = Auditor(
                settings, load_applied_catalog(settings), pipeline or [], report, partition_range(partitions)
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
    """Format the ledger and the tables, then list all problems and notes, and end with a summary."""
    parts = [_ledger_table(audit, by_partition)]
    if audit.tables:
        parts.append(_row_table(audit.tables))
    wrong = [*_ledger_problems(audit), *(line for t in audit.tables for line in _row_problems(t))]
    if wrong:
        parts.append("\n".join(wrong))
    parts += [f"{split.problem}.\n  Cause: {split.cause}.\n  Remedy: {split.remedy}." for split in audit.split_topics]
    if notes := list(_notes(audit)):
        parts.append("\n".join(notes))
    if audit.views:
        parts.append(format_views(audit.views))
    if audit.copies:
        parts.append(format_copies(audit.copies))
    return "\n\n".join([*parts, _verdict(audit)])


def _audit_as_json(audit: "Audit") -> str:
    """Format everything as one JSON document with ``ok``, ``books``, ``tables``, ``split_keys``, ``copies`` and ``views``."""
    ledgers = [
        asdict(line)
        | {"ok": not line.problems, "waiting": line.waiting, "gaps": line.log.gaps}
        | {"recomputed": audit.recomputed.get((line.pipeline, line.partition), ())}
        for line in audit.lines
    ]
    tables = [
        {
            "pipeline": t.pipeline,
            "read_at": t.view.name,
            "by_itself": t.view.alone,
            "keys": t.keys,
            "fates": t.outcomes,
            "not_compared": _count_unchecked(t),
            "generations": t.generations,
            "cells": t.cells,
            "problems": t.problems,
            "differences": [asdict(d) for d in t.differences],
            "ok": not t.problems,
        }
        for t in audit.tables
    ]
    split_keys = [
        {
            "topic": split.topic,
            "problem": split.problem,
            "cause": split.cause,
            "remedy": split.remedy,
            "pipelines": [{"pipeline": p.pipeline, "keys": p.keys, "command": p.command} for p in split.pipelines],
        }
        for split in audit.split_topics
    ]
    copies = [asdict(copy) | {"ok": not copy.problems} for copy in audit.copies]
    views = [asdict(view) | {"ok": not view.problems and not view.doubts} for view in audit.views]
    document = {
        "ok": audit.ok and not audit.undecided_views,
        "books": ledgers,
        "tables": tables,
        "split_keys": split_keys,
        "copies": copies,
        "views": views,
    }
    return json.dumps(document, default=str)


def _ledger_table(audit: "Audit", by_partition: bool) -> str:
    rows: dict[tuple[str, str], list[int]] = {}
    wrong: set[tuple[str, str]] = set()
    ledgers = [line.ledger for line in audit.lines if line.ledger]
    outcomes = (*OUTCOMES, *(name for name in ("filtered", "skipped") if any(getattr(x, name) for x in ledgers)))
    for line in audit.lines:
        name = line.pipeline, line.topic + (f"[{line.partition}]" if by_partition else "")
        row = rows.setdefault(name, [0] * (len(outcomes) + 2))
        values = [getattr(line.ledger, outcome) if line.ledger else 0 for outcome in outcomes]
        for i, value in enumerate([*values, line.log.present, line.waiting]):
            row[i] += value
        if line.problems or audit.recomputed.get((line.pipeline, line.partition)):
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


def _row_table(tables: "Iterable[AuditedRows]") -> str:
    titles = ["NAME", "READ AT", "KEYS", "EQUAL", "DIFFERENT", "MISSING", "NOT EXPECTED", "NOT COMPARED", "VERDICT"]
    rows = []
    for t in tables:
        counts = [t.outcomes.get(outcome, 0) for outcome in ("equal", "different", "missing", "not expected")]
        apart = _count_unchecked(t)
        keys = "all" if t.keys is None else f"{t.keys:,}"
        verdict = "WRONG" if t.problems else "equal" if counts[0] else "nothing to compare"
        rows.append([t.pipeline, t.view.name, keys, *(f"{n:,}" for n in (*counts, apart)), verdict])
    return columns(titles, rows)


def _count_unchecked(table: "AuditedRows") -> int:
    return sum(rows for outcome, rows in table.outcomes.items() if outcome in UNCHECKED_OUTCOMES)


def _ledger_problems(audit: "Audit") -> Iterator[str]:
    for line in audit.lines:
        for problem in (*line.problems, *audit.recomputed.get((line.pipeline, line.partition), ())):
            yield f"{line.pipeline} {line.topic}[{line.partition}]: {problem}"


def _row_problems(t: "AuditedRows") -> Iterator[str]:
    for d in t.differences:
        yield difference(d, f"at {t.view.name}: " if t.view.host is not None else "")
    if t.problems > len(t.differences):
        yield f"… and {t.problems - len(t.differences):,} more in {t.pipeline} ({t.view.name}): increase --limit"


def difference(d: "RowDifference", where: str = "") -> str:
    """Format a difference as one line."""
    key = " ".join(f"{name}={value}" for name, value in d.key)
    row = f"{where}{d.table}  {key}  {iso_from_ms(d.window_start)}"
    match d.kind:
        case "missing":
            return f"{row}  missing: should have been written at offset {d.wanted}"
        case "not expected":
            return f"{row}  not expected: no record in the log produces this row (its offset is {d.found})"
        case "split":
            return (
                f"{row}  split: its events are in partitions {' and '.join(map(str, d.found))}, the row has only some"
            )
        case "stale":
            return f"{row}  stale: computed up to offset {d.found}, should be at least {d.wanted}"
        case "write timestamp":
            cell = f"{d.column} was" if d.column else "was"
            return f"{row}  {cell} written at {_stamp(d.found)}, should be {_stamp(d.wanted)}"
        case "expiry":
            return f"{row}  {_expiry(d.found, 'expiry is')}, {_expiry(d.wanted, 'should be')}"
        case _:
            return f"{row}  {d.column} is {_cell(d.column, d.found)}, should be {_cell(d.column, d.wanted)}"


def _notes(audit: "Audit") -> Iterator[str]:
    empty = sum(line.ledger is None for line in audit.lines)
    if empty:
        yield f"{empty} partitions have no checkpoint yet."
    yield from dict.fromkeys(
        f"{line.topic}[{line.partition}]: {note}" for line in audit.lines if line.ledger for note in line.notes
    )
    for t in audit.tables:
        for outcome, meaning in UNCHECKED_OUTCOMES.items():
            if n := t.outcomes.get(outcome, 0):  # type: ignore[call-overload]
                of = ", ".join(f"{rows:,} of generation {g}" for g, rows in sorted(t.generations.items()))
                generations = f" ({of})" if outcome in ("replayed", "of an older generation") else ""
                yield f"{t.pipeline} ({t.view.name}): {n:,} rows {meaning}{generations}"
    if any(t.view.host is not None and not t.view.alone for t in audit.tables):
        yield (
            "Nodes may have forwarded these reads to other nodes (LOCAL_ONE). To prevent this, start them with "
            "-Dcassandra.enable_nodelocal_queries=true"
        )


def _verdict(audit: "Audit") -> str:
    if audit.ok and audit.undecided_views:
        return f"Not verified: {', '.join(audit.undecided_views)}. No other problems were found."
    if audit.ok:
        read = sum({(line.topic, line.partition): line.log.present for line in audit.lines}.values())
        cells = sum(t.cells for t in audit.tables)
        compared = f"; {cells:,} cells compared, all equal" if audit.tables else ""
        if audit.views:
            compared += f"; {sum(view.equal for view in audit.views):,} rows of views are equal"
        unchecked = sum(map(_count_unchecked, audit.tables)) + sum(
            sum(view.not_compared.values()) for view in audit.views
        )
        if unchecked:
            compared += f"; {unchecked:,} rows not compared"
        if skipped := [copy.topic for copy in audit.copies if copy.skip_reason]:
            compared += f"; copies not compared: {', '.join(skipped)}"
        if audit.uncompared_views:
            compared += "; the rows of views were not compared"
        scope = " in the ledger" if audit.uncompared_views else ""
        return f"No problems found{scope}: {read:,} records in the log, each with one outcome{compared}."
    ledgers = sum(len(line.problems) for line in audit.lines) + sum(map(len, audit.recomputed.values()))
    rows = sum(t.problems for t in audit.tables)
    counts = [f"{ledgers} in the ledger"]
    if audit.tables:
        counts.append(f"{rows} in Cassandra")
    if audit.views:
        counts.append(f"{sum(view.problems for view in audit.views)} in the views")
    if audit.copies:
        counts.append(f"{sum(copy.problems for copy in audit.copies)} in the copies")
    if audit.split_topics:
        counts.append(f"split keys in {', '.join(split.topic for split in audit.split_topics)}")
    return f"Problems found: {', '.join(counts)}."


def _stamp(at: int) -> str:
    generation = generation_of(at)
    if generation > 50 and at > 1_000_000_000_000_000:
        return f"{at} (wall-clock time {iso_from_ms(at // 1000)}: written manually?)"
    return f"{at} (generation {generation}, offset {offset_of(at)})"


def _expiry(at_ms: int | None, verb: str) -> str:
    return f"{verb} {iso_from_ms(at_ms)}" if at_ms is not None else f"{verb} none"


def _cell(name: str | None, value: Any) -> str:
    if name in ("window_start", "window_end") and isinstance(value, int):
        return iso_from_ms(value)
    return "null" if value is None else repr(value)


def ledger(
    fmt: Annotated[Literal["table", "json"], typer.Option("--format", help="json is one object per line.")] = "table",
    by_partition: ByPartitionOption = False,
) -> None:
    """Count aggregated, late, duplicate and rejected records.

    Every record is accounted for: records = ticks + aggregated + duplicates + late + dead-lettered + filtered.

    The counts are from the workers' newest checkpoints. BEHIND counts newer records in the log. Some columns are
    shown only if needed: FILTERED counts events that a pipeline's `where` drops, and the UNMATCHED ones to which no
    version of a lookup gave a key when they were read. SKIPPED are offsets that were deleted before they were read and that
    an operator decided to skip. REPAIRED, REPAIR-PENDING and UNREPAIRABLE count late events and corrections of upstream
    rows or lookups that are in their rows, will be, or cannot be. Of a join, UNMATCHED-RIGHT counts the right events that
    matched no left one, and FURTHER-MATCHES the matches after the first, whose fields are left out. The exit code
    is 1 if the counts do not add up.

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
    from fluvial.deployment.ledger.balance import describe_joins

    rows: dict[tuple[str, str], list[int]] = {}
    wrong: set[tuple[str, str]] = set()
    shown = (*OUTCOMES, *(name for name in OPTIONAL_COLUMNS if any(getattr(line, name) for line in lines)))
    for line in lines:
        name = line.pipeline, line.topic + (f"[{line.partition}]" if by_partition else "")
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
    for note in describe_joins(lines):
        typer.echo(note, err=True)
