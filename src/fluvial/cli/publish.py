"""Commands that publish events: ``fluvial push`` and ``feed``.

``push`` sends lines of JSON to a gateway through the device client, which buffers them in a file. The client's "position" is the
number of the last line that it has stored. ``feed`` follows a social network, and publishes directly to Kafka.
"""

import json
import math
import sys
import time
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.cli.options import HttpPortOption, any_path, existing_file
from fluvial.cli.settings import settings_for
from fluvial.errors import SettingsError

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterator
    from ssl import SSLContext

    from fluvial.client import Client

CHUNK_BYTES = 1 << 18
# After this time without a response, the command prints what it is waiting for.
NOTICE_SECONDS = 3.0


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(push)
    app.command()(feed)


def push(
    topic: Annotated[str, typer.Argument(metavar="table", help="A table or topic, e.g. readings.")],
    key: Annotated[str, typer.Option(envvar="FLUVIAL_KEY", help="An API key; preferably in the environment variable.")],
    gateway: Annotated[
        list[str] | None, typer.Option(help="A gateway's URL; can be repeated. [default: gateway.http_url]")
    ] = None,
    buffer: Annotated[Path, typer.Option(parser=any_path, help="File in which events wait for the gateway.")] = Path(
        "fluvial-buffer.db"
    ),
    ca: Annotated[
        Path | None, typer.Option(parser=existing_file, help="PEM file of the gateway's certificate authority.")
    ] = None,
    cert: Annotated[
        Path | None, typer.Option(parser=existing_file, help="PEM file with a client certificate and its key.")
    ] = None,
    wait: Annotated[
        float, typer.Option(min=0, help="Seconds to wait for the last acknowledgement; 0 is no limit.")
    ] = 0.0,
    again: Annotated[
        bool,
        typer.Option("--again", help="The input is the same as in the previous run: skip lines that were accepted."),
    ] = False,
) -> None:
    """Send NDJSON events from stdin to a gateway.

    Each line is one event. It is stored on disk first and sent until the gateway acknowledges it.

    After an interruption, the next run first sends the remaining events. With --again it then continues in the same
    file without repeating a line. The exit code is 1 if events were rejected (stored, and listed on stderr) or are
    still waiting.

    Example: fluvial push readings < readings.ndjson
    """
    from contextlib import closing

    from fluvial.client import Client
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    settings = settings_for({})
    urls = gateway or [settings.gateway.http_url]
    catalog = load_applied_catalog(settings)
    # A device may not know the declarations of its gateway. Then events are sent unchanged.
    elsewhere = bool(gateway) and settings.kafka.topic(topic) not in {t.name for t in catalog.topics}
    fields = [] if elsewhere else catalog.schema_of(topic)["fields"]
    numbered = "sequence" if "sequence" in {f["name"] for f in fields} else None
    wrong = skipped = 0
    # `closing` skips the client's own final wait, because the command waits as specified by --wait.
    tls = _context(ca, cert) if ca or cert else None
    with closing(Client(urls, key=key, topic=topic, buffer=buffer, sequence_field=numbered, tls=tls)) as client:
        refused_before, taken = client.refused, client.position if again else 0
        number = 0
        for lines, whole in _read_lines(sys.stdin.fileno()):
            events: list[tuple[int, dict[str, object]]] = []
            for line in lines:
                number += 1
                if number <= taken:
                    skipped += 1
                elif line.strip():
                    try:
                        events.append((number, _parse_event(line)))
                    except ValueError as e:
                        wrong += 1
                        typer.echo(f"line {number}: not sent: {e}", err=True)
            # An unfinished line at the end may still be written to: --again reads it again.
            if number > taken and (whole or events):
                wrong += _send(client, events, number)
        if skipped:
            typer.echo(f"{count_of(skipped, 'line')} skipped: accepted in an earlier run", err=True)
        arrived = client.flush(wait or NOTICE_SECONDS)
        if not arrived and not wait:
            _explain_waiting(client, urls, buffer)
            arrived = client.flush(None)
        refused = client.refused - refused_before
        for waiting, reason in client.rejected()[-refused:][:20] if refused else []:
            typer.echo(f"rejected: {reason}: {waiting.event[:200]}", err=True)
        typer.echo(f"{client.acknowledged:,} acknowledged, {refused:,} rejected, {client.waiting:,} waiting", err=True)
        if not arrived and client.last_problem:
            typer.echo(f"The gateway does not accept them: {client.last_problem}. Run push again later.", err=True)
    if wrong or refused or not arrived:
        raise typer.Exit(1)


def _explain_waiting(client: "Client", urls: list[str], buffer: Path) -> None:
    from fluvial.secret_texts import mask_credentials

    where = mask_credentials(" or ".join(urls))
    typer.echo(
        f"Waiting until the gateway at {where} accepts {client.waiting:,} events. Ctrl-C leaves them in {buffer} for "
        "the next push.\n  Try: `fluvial gateway` starts one; for another, check --gateway or gateway.http_url",
        err=True,
    )


def _context(ca: Path | None, cert: Path | None) -> "SSLContext":
    import ssl

    try:
        context = ssl.create_default_context(cafile=ca)
        if cert is not None:
            context.load_cert_chain(cert)
    except OSError as e:  # SSLError is one
        raise SettingsError(
            f"--ca or --cert cannot be used: {e}", hint="use PEM files; --cert must also contain the key"
        ) from None
    return context


def _send(client: "Client", events: "list[tuple[int, dict[str, object]]]", position: int) -> int:
    """Send events, and return how many were left out because JSON cannot represent them (1e999, unpaired surrogates)."""
    try:
        client.send(*(e for _, e in events), position=position)
    except ValueError as e:
        if len(events) == 1:
            typer.echo(f"line {events[0][0]}: not sent: {e}", err=True)
            client.send(position=position)
            return 1
        half = len(events) // 2
        return _send(client, events[:half], events[half - 1][0]) + _send(client, events[half:], position)
    return 0


def _read_lines(stream: int) -> "Iterator[tuple[list[bytes], bool]]":
    """Yield lines as soon as they arrive, so that events of a slow input do not wait in memory.

    The bool is False if the last line has no line break.
    """
    import os

    rest = b""
    while chunk := os.read(stream, CHUNK_BYTES):
        *lines, rest = (rest + chunk).split(b"\n")
        if lines:
            yield lines, True
    if rest:
        yield [rest], False


def _parse_event(line: bytes) -> dict[str, object]:
    try:
        event = json.loads(line, parse_float=_parse_number, parse_constant=_reject_constant)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    if not isinstance(event, dict):
        raise ValueError("not an object")
    return event


def _parse_number(text: str) -> float | Decimal:
    """Keep the digits that a double would lose, because the column may be a decimal or have texts."""
    from fluvial.client.outbox import LongNumber

    number = float(text)
    if repr(number) == text or math.isinf(number) or (number == 0 and "e" in text.lower()):
        return number
    return LongNumber(text)


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def feed(
    kind: Annotated[Literal["bluesky", "mastodon", "wikimedia", "ndjson"], typer.Argument(help="The feed.")],
    url: Annotated[str | None, typer.Option(help="Another server than the default.")] = None,
    token: Annotated[
        str | None,
        typer.Option(envvar="FLUVIAL_FEED_TOKEN", help="Access token, for Mastodon servers that require one."),
    ] = None,
    contact: Annotated[
        str | None, typer.Option(help="Your e-mail address or website, for the User-Agent; Wikimedia requires it.")
    ] = None,
    file: Annotated[Path | None, typer.Option(parser=existing_file, help="ndjson: a file of posts.")] = None,
    command: Annotated[str | None, typer.Option(help="ndjson: a command that prints posts.")] = None,
    cursor_field: Annotated[
        str | None,
        typer.Option(help="ndjson --command: the field of the last line that the command gets as FLUVIAL_CURSOR."),
    ] = None,
    jetstream: Annotated[
        int, typer.Option(min=1, max=2, help="bluesky: the Jetstream version; 2 is subscribeEvents.")
    ] = 1,
    name: Annotated[str | None, typer.Option(help="The cursor's name, if there are several feeds of one kind.")] = None,
    table: Annotated[str | None, typer.Option(help="A table that also gets posts, edits and deletions.")] = None,
    http_port: HttpPortOption = None,
) -> None:
    """Publish the posts and deletions of a social feed.

    Posts go to social.posts, deletions to social.deletions. In ndjson, a line with "deleted": true is a deletion.

    The position in the feed is stored in Kafka after all earlier events are acknowledged. After a restart, on any
    machine, the feed continues there. Authors are replaced by pseudonyms (gateway.pseudonyms). Ctrl-C or SIGTERM stops
    the feed. The exit code is 3 if lines of ndjson were rejected or unreadable.

    Example: fluvial feed bluesky
    """
    import asyncio

    from fluvial.services.feed import run_feed, source_of
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    settings = settings_for({"watch.port": http_port})
    source = source_of(
        kind, name=name, url=url, token=token, path=file, command=command, cursor_field=cursor_field,
        jetstream=2 if jetstream == 2 else 1, contact=contact,
    )  # fmt: skip
    feeder = asyncio.run(run_feed(settings, load_applied_catalog(settings), source, _progress(), table))
    _summary(feeder.counts, feeder.reasons)
    if not source.endless and (feeder.counts["rejected"] or feeder.counts["unreadable"]):
        raise typer.Exit(3)


def _progress() -> "Callable[[Counter[str]], None]":
    started = last = time.monotonic()

    def report(counts: "Counter[str]") -> None:
        nonlocal last
        now = time.monotonic()
        if now - last >= 10:
            last = now
            sys.stderr.write(f"[{now - started:7.0f} s] {counts['post']:,} posts, {counts['deletion']:,} deletions\n")
            sys.stderr.flush()

    return report


def _summary(counts: "Counter[str]", reasons: "Counter[str]") -> None:
    typer.echo(
        f"{counts['post']:,} posts and {counts['deletion']:,} deletions acknowledged; {counts['rejected']:,} rejected, "
        f"{counts['unreadable']:,} unreadable, {counts['repeated']:,} repeated, {counts['other']:,} of other kinds; "
        f"{counts['reconnected']:,} reconnections, {counts['gaps']:,} gaps"
        + (f"; {counts['edit']:,} edits" if counts["edit"] else "")
    )
    for reason, n in reasons.most_common(10):
        typer.echo(f"  {n:,} × {reason}", err=True)
