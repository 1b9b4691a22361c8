"""``fluvial dead-letters``: list, show, redrive and discard the records that could not be processed.

A dead letter is "open" until it is redriven or discarded. "Passing" a bad range lets the paused service go on. This module has
the options and the output; `fluvial.deployment.dead_letters` does the work.
"""

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis, ms_from_datetime, parse_time
from fluvial.cli.console import columns, confirm
from fluvial.cli.options import YesOption
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fluvial.base.transport.registry import Registry
    from fluvial.deployment.dead_letters.external import ExternalLetters
    from fluvial.deployment.dead_letters.inspection import DeadLetterCheck, DeadLetterDetails
    from fluvial.deployment.dead_letters.letters import (
        DeadLetterFilter,
        DeadLetterLog,
        DeadLetterSummary,
        StoredDeadLetter,
    )
    from fluvial.deployment.dead_letters.redrive import RedriveOutcome
    from fluvial.settings import Settings

Topics = Annotated[
    list[str] | None, typer.Argument(help="Tables or topics, e.g. readings. [default: all that have dead letters]")
]
Partitions = Annotated[list[int] | None, typer.Option("--partition", min=0, help="Only this partition.")]
At = Annotated[
    list[str] | None,
    typer.Option("--at", metavar="PARTITION:OFFSET", help="Only this record; requires exactly one topic."),
]
Stages = Annotated[
    list[str] | None,
    typer.Option("--stage", help="Only this stage: receive, decode, validate, aggregate, process or write."),
]
Errors = Annotated[
    list[str] | None, typer.Option("--error", help="Only this error type, or messages that contain this text.")
]
Since = Annotated[
    str | None,
    typer.Option("--from", help="Start of the range of Kafka timestamps: 2026-03-01T12:00:00Z, a date, now, or -1h."),
]
Until = Annotated[str | None, typer.Option("--to", help="End of the range of Kafka timestamps, exclusive.")]
Format = Annotated[Literal["table", "json"], typer.Option("--format", help="json is one object per line.")]
All = Annotated[bool, typer.Option("--all", help="Select all open dead letters of all topics.")]

dead_letters = typer.Typer(name="dead-letters", no_args_is_help=True, rich_markup_mode=None)

HEX_BYTES = 512
MESSAGE_WIDTH = 100


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.add_typer(dead_letters)


@dead_letters.callback()
def _dead_letters() -> None:
    """List, redrive and discard rejected records.

    Example: fluvial dead-letters list
    """


@dead_letters.command("list")
def list_(
    topics: Topics = None,
    state: Annotated[
        Literal["open", "redriven", "discarded", "all"],
        typer.Option(help="Only this state; open includes letters that failed again after a redrive."),
    ] = "open",
    stages: Stages = None,
    errors: Errors = None,
    since: Since = None,
    until: Until = None,
    partitions: Partitions = None,
    at: At = None,
    by_partition: Annotated[bool, typer.Option("--by-partition", help="Summarize each partition separately.")] = False,
    limit: Annotated[int, typer.Option(min=0, help="How many of the newest letters to list individually.")] = 20,
    fmt: Format = "table",
) -> None:
    """Count dead letters by topic, stage and error.

    The newest ones are also listed individually. A record that was rejected repeatedly counts once.

    Example: fluvial dead-letters list readings --stage decode --from -1d
    """
    from fluvial.deployment.dead_letters.letters import DeadLetterSummary
    from fluvial.deployment.dead_letters.redrive import summarize

    _, registry, log = _open_log()
    with registry:
        counts = log.topics(topics or [])
        counts |= {} if at else log.sources_of(counts)
        selection = _filter(_states(state), topics, stages, errors, since, until, partitions, at)
        summary = DeadLetterSummary(limit, by_partition=by_partition)
        repeats = summarize(log, counts, selection, summary)
    _warn_unreadable(log)
    if fmt == "json":
        list_as_json(summary)
    else:
        list_as_text(summary, repeats, by_partition=by_partition)


@dead_letters.command()
def show(
    topic: Annotated[str, typer.Argument(help="The record's table or topic, e.g. readings.")],
    place: Annotated[str, typer.Argument(metavar="PARTITION:OFFSET", help="The record, as shown by `list`.")],
    fmt: Format = "table",
) -> None:
    """Show one dead letter in detail.

    Shows the payload, also decoded as far as possible, the error, and whether the record would succeed now.

    Example: fluvial dead-letters show readings 1:7268
    """
    from fluvial.deployment.dead_letters.inspection import dead_letter_details as find
    from fluvial.deployment.dead_letters.letters import parse_at

    where = parse_at(place)
    settings, registry, log = _open_log()
    with registry:
        details = find(log, registry, _check(settings, registry), topic, where)
    for one in details:
        if fmt == "json":
            shown_as_json(one)
        else:
            shown_as_text(one)


@dead_letters.command()
def redrive(
    topics: Topics = None,
    stages: Stages = None,
    errors: Errors = None,
    since: Since = None,
    until: Until = None,
    partitions: Partitions = None,
    at: At = None,
    everything: All = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be sent.")] = False,
    rate: Annotated[float | None, typer.Option(min=0.1, help="The maximum number of records per second.")] = None,
    max_attempts: Annotated[
        int, typer.Option(min=1, help="Skip records that already failed after this many redrives.")
    ] = 1,
    unchecked: Annotated[bool, typer.Option("--unchecked", help="Also send records that would fail again.")] = False,
    yes: YesOption = False,
) -> None:
    """Send open dead letters to their topics again.

    Partition, key, value, headers and timestamp are kept. Sending a record and marking it as redriven is one
    transaction, so no record is sent twice, even if the command is interrupted or repeated. Records that would fail
    again with the current schemas and settings are skipped. The exit code is 1 if any were skipped. Records of an
    external topic are converted by the current declaration, and their events are sent to its copy.

    Example: fluvial dead-letters redrive readings --error UnknownSchema --dry-run
    """
    from fluvial.deployment.dead_letters.redrive import (
        BATCH,
        OPEN,
        DeadLetterHandler,
        RedriveOutcome,
        RedriveRules,
        limit_rate,
        pending,
        sendable,
    )

    settings, registry, log = _open_log()
    with registry:
        counts = log.topics(topics or [])
        selection = _require_filter(
            _filter(OPEN, topics, stages, errors, since, until, partitions, at), topics, everything
        )
        rules = RedriveRules(max_attempts, None if unchecked else _check(settings, registry))
        plan, ends = RedriveOutcome(), dict[tuple[str, int], int]()
        letters = pending(log, counts, selection, seen=ends)
        plan.handled = sum(len(batch) for batch in sendable(letters, rules, plan, BATCH))
        if not plan.total:
            typer.echo("Nothing to redrive: no open dead letter matches.", err=True)
            return
        _print_plan(plan, max_attempts)
        if dry_run or not plan.handled:
            raise typer.Exit(0 if dry_run or not plan.remaining else 1)
        if not yes:
            confirm(f"Send {count_of(plan.handled, 'record')} again?")
        size = max(1, min(BATCH, int(rate))) if rate else BATCH
        outcome = RedriveOutcome()
        with DeadLetterHandler(settings.kafka, external=_external(settings, registry, counts)) as handling:
            # From here on no other redrive can be running, so the resolutions are final.
            letters = pending(log, counts, selection, upto=ends)
            for batch in limit_rate(sendable(letters, rules, outcome, size), rate):
                refused = handling.redrive(batch)
                outcome.refused |= refused
                outcome.handled += len(batch) - len(refused)
    typer.echo(f"{count_of(outcome.handled, 'record')} sent again.")
    for place, why in outcome.refused.items():
        typer.echo(f"skipped: {place}: Kafka rejected it: {why}", err=True)
    if outcome.remaining:
        raise typer.Exit(1)


@dead_letters.command()
def discard(
    reason: Annotated[
        str | None, typer.Option("--reason", help="The reason; stored with the dead letters' state.")
    ] = None,
    topics: Topics = None,
    stages: Stages = None,
    errors: Errors = None,
    since: Since = None,
    until: Until = None,
    partitions: Partitions = None,
    at: At = None,
    everything: All = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show how many would be discarded.")] = False,
    yes: YesOption = False,
    bad_range: Annotated[
        bool, typer.Option("--bad-range", help="Instead, end the pause of topics that have too many bad records.")
    ] = False,
) -> None:
    """Mark open dead letters as discarded, or pass a bad range.

    Nothing is deleted: `list --state discarded` still shows them, `show` also the reason.

    With --bad-range, the bad records that a topic has now no longer pause it, however many they are. They become open dead
    letters, and the good records among them are processed. Running services go on by themselves. It needs no reason.

    Example: fluvial dead-letters discard readings --error AheadOfTime --reason "clock of site 7"
    """
    from fluvial.deployment.dead_letters.letters import DeadLetterError, in_batches
    from fluvial.deployment.dead_letters.redrive import BATCH, OPEN, DeadLetterHandler, pending

    if bad_range:
        if not topics or everything or any((stages, errors, since, until, partitions, at)):
            raise DeadLetterError(
                "--bad-range takes topics, and no filter", hint="`fluvial status` shows the command for each pause"
            )
        _pass_bad_ranges(topics, reason or "", is_dry_run=dry_run)
        return
    if reason is None:
        raise typer.BadParameter("it is required, except with --bad-range", param_hint="--reason")
    settings, registry, log = _open_log()
    with registry:
        counts = log.topics(topics or [])
        selection = _require_filter(
            _filter(OPEN, topics, stages, errors, since, until, partitions, at), topics, everything
        )
        ends: dict[tuple[str, int], int] = {}
        count = sum(1 for _ in pending(log, counts, selection, seen=ends))
        if not count or dry_run:
            typer.echo(
                f"{count_of(count, 'open dead letter')} would be discarded." if count else "Nothing to discard.",
                err=True,
            )
            return
        if not yes:
            confirm(f"Discard {count_of(count, 'dead letter')}?")
        done = 0
        with DeadLetterHandler(settings.kafka) as handling:
            for batch in in_batches(pending(log, counts, selection, upto=ends), BATCH):
                handling.discard(batch, reason)
                done += len(batch)
    typer.echo(f"{count_of(done, 'dead letter')} discarded.")


def _pass_bad_ranges(topics: list[str], reason: str, *, is_dry_run: bool) -> None:
    from fluvial.base.transport.passed_ranges import store_passed_ranges
    from fluvial.deployment.dead_letters.passing import measure_ranges

    settings, registry, log = _open_log()
    with registry:
        ranges = measure_ranges(settings.kafka, log, topics, reason)
    if not is_dry_run:
        store_passed_ranges(settings.kafka, ranges)
    for passed in ranges:
        ends = ", ".join(f"{partition}:{end}" for partition, end in enumerate(passed.end_offsets))
        typer.echo(f"{passed.topic}: bad records before {ends} {'would ' * is_dry_run}become dead letters.")
    if not is_dry_run:
        typer.echo(f"Services go on within seconds. Next: fluvial dead-letters list {' '.join(topics)}")


def _open_log() -> "tuple[Settings, Registry, DeadLetterLog]":
    from fluvial.base.transport.registry import open_registry
    from fluvial.deployment.dead_letters.letters import DeadLetterLog

    settings = settings_for({})
    registry = open_registry(settings.registry)
    return settings, registry, DeadLetterLog(settings.kafka, registry)


def _check(settings: "Settings", registry: "Registry") -> "DeadLetterCheck":
    from fluvial.deployment.dead_letters.inspection import DeadLetterCheck
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    return DeadLetterCheck(settings, load_applied_catalog(settings), registry)


def _external(settings: "Settings", registry: "Registry", topics: "Iterable[str]") -> "ExternalLetters | None":
    """Return what converts the letters of external topics, if there are any. `--unchecked` needs no declarations otherwise."""
    from fluvial.deployment.dead_letters.external import ExternalLetters
    from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    has_sources = any(topic.endswith(SOURCE_SUFFIX) for topic in topics)
    return ExternalLetters(settings, load_applied_catalog(settings), registry) if has_sources else None


def _states(state: str) -> frozenset[str]:
    return {"all": frozenset[str](), "open": frozenset({"open", "failed again"})}.get(state, frozenset({state}))


def _filter(
    states: frozenset[str],
    topics: list[str] | None,
    stages: list[str] | None,
    errors: list[str] | None,
    since: str | None,
    until: str | None,
    partitions: list[int] | None,
    at: list[str] | None,
) -> "DeadLetterFilter":
    from fluvial.deployment.dead_letters.letters import DeadLetterError, DeadLetterFilter, parse_at

    now = datetime.now(UTC)
    if at and len(topics or []) != 1:
        raise DeadLetterError("--at requires exactly one topic", hint="add it, e.g. iot.readings --at 1:7268")
    for stage in stages or []:
        if stage not in ("receive", "decode", "validate", "aggregate", "process", "write"):
            raise DeadLetterError(
                f"unknown stage {stage!r}", hint="use receive, decode, validate, aggregate, process or write"
            )
    return DeadLetterFilter(
        frozenset(partitions or []),
        frozenset(parse_at(a) for a in at or []),
        frozenset(stages or []),
        tuple(errors or []),
        ms_from_datetime(parse_time(since, now)) if since else None,
        ms_from_datetime(parse_time(until, now)) if until else None,
        states,
    )


def _require_filter(selection: "DeadLetterFilter", topics: list[str] | None, everything: bool) -> "DeadLetterFilter":
    """Return the filter; selecting everything requires ``--all``."""
    from fluvial.deployment.dead_letters.letters import DeadLetterError

    filtered = bool(topics) or not selection.everything
    if not filtered and not everything:
        raise DeadLetterError(
            "no topic and no filter given", hint="add a topic or a filter, or use --all to select everything"
        )
    if everything and not selection.everything:
        raise DeadLetterError("--all cannot be combined with a filter", hint="remove one of them")
    return selection


def _print_plan(plan: "RedriveOutcome", max_attempts: int) -> None:
    typer.echo(f"{count_of(plan.total, 'open dead letter')}: {plan.handled:,} can be sent again.", err=True)
    if plan.exhausted:
        message = f"skipped: {plan.exhausted:,} failed again after a redrive"
        typer.echo(f"{message}; --max-attempts {max_attempts + 1} sends them once more.", err=True)
    for count, reason in sorted(plan.failing.values(), reverse=True):
        typer.echo(f"skipped: {count:,} would fail again: {reason}", err=True)
    if plan.failing:
        typer.echo("Correct the cause first, or discard them.", err=True)


def _warn_unreadable(log: "DeadLetterLog") -> None:
    if log.unreadable:
        message = f"{count_of(log.unreadable, 'record')} in the dead-letter topics cannot be decoded"
        typer.echo(f"{message}; the first is at {log.first_unreadable}", err=True)


def list_as_text(summary: "DeadLetterSummary", repeats: int, *, by_partition: bool) -> None:
    """Print the groups, then the newest letters individually."""
    if not summary.records:
        typer.echo("No dead letters.", err=True)
        return
    groups = sorted(summary.groups.values(), key=lambda g: (g.topic, -g.records))
    states = [s for s in groups[0].states if any(g.states[s] for g in groups)]
    head = ("TOPIC", "PARTITION" if by_partition else "PARTITIONS", "STAGE", "ERROR", *map(str.upper, states))
    rows = [
        (
            *(g.topic, " ".join(map(str, sorted(g.partitions))), g.stage, g.error_type),
            *(f"{g.states[s]:,}" for s in states),
            *(_time(g.first)[:19] + "Z", _time(g.last)[:19] + "Z"),
        )
        for g in groups
    ]
    typer.echo(columns((*head, "FIRST", "LAST"), rows))
    newest = summary.newest
    if newest:
        typer.echo("")
        lines = [
            (str(x.record), _time(x.record.timestamp), state, x.stage, x.error_type, _truncate(x.cause))
            for x, state in newest
        ]
        typer.echo(columns(("RECORD", "TIMESTAMP", "STATE", "STAGE", "ERROR", "REASON"), lines))
    if newest and len(newest) < summary.records:
        typer.echo(f"\nThe newest {len(newest):,} of {summary.records:,}; --limit shows more.", err=True)
    if repeats:
        typer.echo(f"Not counted: {repeats:,} repeated dead letters of the same records.", err=True)


def list_as_json(summary: "DeadLetterSummary") -> None:
    """Print one JSON object per letter."""
    for letter, state in summary.newest:
        typer.echo(json.dumps({**_plain(letter), "state": state}))


def shown_as_text(shown: "DeadLetterDetails") -> None:
    """Print all details of one letter."""
    x = shown.letter
    typer.echo(f"{x.record}  {shown.state}")
    lines = [
        ("timestamp", f"{_time(x.record.timestamp)} in Kafka"),
        ("rejected", _time(x.rejected_ms) + (f", {shown.times} times" if shown.times > 1 else "")),
        ("failed at", f"{x.stage}, {x.error_type}"),
        ("reason", x.cause),
        ("now", shown.now),
        ("key", "none" if x.key is None else _text(x.key)),
        *((f"header {name}", "null" if value is None else _text(value)) for name, value in x.headers),
    ]
    if x.attempts:
        lines.append(("redriven", f"{x.attempts} time{'s' * (x.attempts > 1)}, first rejected as {x.origin}"))
    if shown.resolution is not None:
        lines.append(
            (
                shown.resolution.state,
                _time(shown.resolution.at) + (f": {shown.resolution.reason}" if shown.resolution.reason else ""),
            )
        )
    width = max(len(name) for name, _ in lines)
    for name, text in lines:
        typer.echo(f"  {name:<{width}}  {text}")
    _payload(shown)


def shown_as_json(shown: "DeadLetterDetails") -> None:
    """Print all details of one letter as a JSON object; bytes are hexadecimal."""
    x, mark = shown.letter, shown.resolution
    out: dict[str, Any] = {**_plain(x), "state": shown.state, "times_set_aside": shown.times}
    out |= {
        "payload": None if x.payload is None else x.payload.hex(),
        "would_pass": shown.passes,
        "now": shown.now,
        "schema": shown.schema,
        "decoded": shown.decoded.fields if shown.decoded else None,
        "decoding_stopped": shown.decoded.stopped if shown.decoded else None,
        "handled_at": _time(mark.at) if mark else None,
        "reason": mark.reason if mark else None,
    }
    typer.echo(json.dumps(out))


def _payload(shown: "DeadLetterDetails") -> None:
    payload = shown.letter.payload
    if payload is None:
        left = shown.letter.left_out
        typer.echo(f"\npayload: {left:,} bytes, too large for the dead-letter topic" if left else "\npayload: null")
        return
    typer.echo(f"\npayload: {len(payload):,} bytes")
    for at in range(0, min(len(payload), HEX_BYTES), 16):
        part = payload[at : at + 16]
        shown_text = "".join(chr(b) if 32 <= b < 127 else "." for b in part)
        typer.echo(f"  {at:06x}  {part.hex(' '):<47}  {shown_text}")
    if len(payload) > HEX_BYTES:
        typer.echo(f"  … {len(payload) - HEX_BYTES:,} more; --format json shows all")
    typer.echo(f"\ndecoded: {shown.schema}")
    if shown.decoded is not None:
        width = max((len(name) for name in shown.decoded.fields), default=0)
        for name, value in shown.decoded.fields.items():
            typer.echo(f"  {name:<{width}}  {json.dumps(value, ensure_ascii=False)}")
        if shown.decoded.stopped:
            typer.echo(f"  stopped at {shown.decoded.stopped}")


def _plain(x: "StoredDeadLetter") -> dict[str, Any]:
    return {
        "topic": x.record.topic,
        "partition": x.record.partition,
        "offset": x.record.offset,
        "timestamp": _time(x.record.timestamp),
        "set_aside": _time(x.rejected_ms),
        "stage": x.stage,
        "error_type": x.error_type,
        "error_message": x.error_message,
        "key": None if x.key is None else _text(x.key),
        "headers": [{"name": n, "value": None if v is None else _text(v)} for n, v in x.headers],
        "redriven_times": x.attempts,
        "origin": x.origin,
    }


def _time(ms: int) -> str:
    try:
        return iso_millis(datetime_from_ms(ms))
    except OverflowError:
        return f"{ms} ms"


def _text(value: bytes) -> str:
    text = value.decode(errors="replace")
    return text if text.isprintable() and "\ufffd" not in text else f"0x{value.hex()}"


def _truncate(text: str) -> str:
    return text if len(text) <= MESSAGE_WIDTH else text[: MESSAGE_WIDTH - 1] + "…"
