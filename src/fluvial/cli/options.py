"""What several commands share: Typer options, parsers for paths and archive URLs, and the handling of a query.

`QueryRequest` has the arguments of ``fluvial query`` or ``fluvial plot``. The functions after it turn such a request into a query
of a view's Cassandra table, read the rows, and explain an empty result. A "place" is a local directory or the URL of an object
store.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.errors import SettingsError
from fluvial.paths import NotLocalError, local_path, object_url

if TYPE_CHECKING:
    from datetime import datetime
    from typing import Any

    import pyarrow as pa

    from fluvial.base.query import Query, QueryTable

# Only archives are read from object stores. Other files are refused without a request, which could need credentials.
_DATA_FILE = re.compile(r"/(?!topic=)[^/]+\.(csv|tsv|txt|json|jsonl|ndjson|parquet|avro|xlsx?|ods|zip|tar|gz|zst)$")
_SHIPPED_APPLICATIONS = {"iot.readings": "iot", "social.posts": "social"}


def any_path(given: str | Path) -> Path:
    """Return a path, which need not exist.

    Raises:
        BadParameter: it is a URL.
    """
    try:
        return local_path(given)
    except NotLocalError as e:
        raise typer.BadParameter(str(e)) from None


def input_path(given: str | Path) -> Path:
    """Return the path of an input file. Only a plain ``-`` stays a dash, which means standard input; ``./-`` is a file."""
    path = any_path(given)
    return path.absolute() if path == Path("-") and str(given) != "-" else path


def import_place(given: str | Path) -> str:
    """Return the text of an `input_path`, or the URL of an archive in an object store.

    Raises:
        BadParameter: it is another URL, or it names a single file.
    """
    if _DATA_FILE.search(str(given)) is None and (url := object_url(given)):
        return url
    return str(input_path(given))


def directory(given: str | Path) -> Path:
    """Return the path of a directory, which need not exist.

    Raises:
        BadParameter: it is a URL or a file.
    """
    path = any_path(given)
    if path.exists() and not path.is_dir():
        raise typer.BadParameter(f"{path} is not a directory")
    return path


def archive_place(given: str | Path) -> str:
    """Return the path of an archive's directory, which need not exist, or the URL of one in an object store.

    Raises:
        BadParameter: it is another URL or a file.
    """
    return _archive_place(given, directory)


def existing_archive(given: str | Path) -> str:
    """Return the path of an archive's readable directory, or the URL of one in an object store.

    Raises:
        BadParameter: it is another URL, does not exist, or is not readable.
    """
    return _archive_place(given, existing_directory)


def _archive_place(given: str | Path, checked: Callable[[Path], Path]) -> str:
    try:
        return object_url(given) or str(checked(local_path(given)))
    except NotLocalError:
        raise typer.BadParameter("use a local directory, or an s3://, gs://, az:// or hdfs:// URL") from None
    except SettingsError as e:
        raise typer.BadParameter(str(e)) from None


def existing_directory(given: str | Path) -> Path:
    """Return the path of a readable directory.

    Raises:
        BadParameter: it does not exist, or is not readable.
    """
    return _readable(directory(given))


def existing_file(given: str | Path) -> Path:
    """Return the path of a readable file, pipe or device.

    Raises:
        BadParameter: it does not exist, or is not readable.
    """
    path = any_path(given)
    if path.is_dir():
        raise typer.BadParameter(f"{path} is a directory")
    return _readable(path)


def declarations_file(given: str | Path) -> Path:
    """Return the name of a shipped application, or else the path of an `existing_file`."""
    return Path(given) if str(given) in _SHIPPED_APPLICATIONS.values() else existing_file(given)


def is_file_name(name: str) -> bool:
    """Return whether a name means a file, not a topic: no topic can have it, or it has a suffix and the file exists."""
    return not re.fullmatch(r"[\w.-]+", name, re.ASCII) or ("." in name and Path(name).is_file())


def find_shipped_application(topic: str, sample: int | None) -> str | None:
    """Return the application that `fluvial infer` prints for a built-in topic. With ``--sample``, it reads the topic instead."""
    return _SHIPPED_APPLICATIONS.get(topic) if sample is None else None


def reads_topic(name: str, sample: int | None) -> bool:
    """Return whether `fluvial infer` needs Kafka for its arguments."""
    return not is_file_name(name) and find_shipped_application(name, sample) is None


def _readable(path: Path) -> Path:
    if not path.exists():
        raise typer.BadParameter(f"{path} does not exist")
    if not os.access(path, os.R_OK):
        raise typer.BadParameter(f"{path} is not readable")
    return path


def partition_range(text: str | None) -> range:
    """Parse ``--partitions``; None selects all.

    Raises:
        BadParameter: it is malformed or empty.
    """
    from fluvial.base.formats.columnar.records import EVERY_PARTITION

    if text is None:
        return EVERY_PARTITION
    if match := re.fullmatch(r"([0-9]{1,9})(?:-([0-9]{0,9}))?", text):
        last = match[1] if match[2] is None else match[2]
        if selected := EVERY_PARTITION[int(match[1]) : int(last) + 1 if last else None]:
            return selected
    raise typer.BadParameter("use a range such as 0-15, 16- or 3", param_hint="--partitions")


PartitionsOption = Annotated[
    str | None,
    typer.Option(metavar="RANGE", help="Only these partitions, to divide the work among processes: 0-15, 16- or 3."),
]


def warn_without_effect(options: Mapping[str, object], why: str) -> None:
    """List the given options on stderr. Options with the value None, empty or false were not given."""
    given = [name for name, value in options.items() if value]
    if given:
        typer.echo(f"Without effect {why}: {', '.join(given)}", err=True)


MAX_POINTS = 2_000

TableArgument = Annotated[
    str,
    typer.Argument(metavar="view", help="A view, e.g. meter_hour; or sensor with --resolution auto."),
]
KeyArgument = Annotated[list[str] | None, typer.Argument(help="The parts of a key, e.g. a sensor and a metric.")]
KeysOption = Annotated[
    list[str] | None,
    typer.Option("--key", help="Another key, its parts separated by commas: s1,temperature. Can be repeated."),
]
FromOption = Annotated[
    str | None,
    typer.Option("--from", help="Start of the time range: 2026-03-01T12:00:00Z, 2026-03-01, now, or -1h, -7d."),
]
HttpPortOption = Annotated[int | None, typer.Option(help="Serve /metrics, /healthz and /readyz on this port.")]
ConstantsOption = Annotated[
    list[str] | None, typer.Option("--constant", metavar="FIELD=VALUE", help="Fill a field with a constant.")
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
TextOrJsonOption = Annotated[Literal["text", "json"], typer.Option("--format", help="Output format.")]
ToOption = Annotated[str | None, typer.Option("--to", help="End of the time range, exclusive. [default: now]")]
LatestOption = Annotated[
    int | None, typer.Option(min=1, help="The newest N rows per key, before --to if given. Replaces --from.")
]
ZoneOption = Annotated[
    str | None,
    typer.Option(
        help="Time zone of the results, and of dates and times without one: Europe/Berlin. [default: the view's option "
        "zone, otherwise UTC]"
    ),
]
FillOption = Annotated[
    Literal["null", "zero", "previous", "linear"] | None,
    typer.Option(help="Add a row for every window without one, and the column filled."),
]
MaxAgeOption = Annotated[
    str | None, typer.Option(help="With --fill previous or linear, leave longer gaps empty: 10m, 2h.")
]
StepOption = Annotated[
    str | None,
    typer.Option(help="With --fill, the distance between the times of a view: 15m, 1 month. [default: from its query]"),
]
ColumnsOption = Annotated[str | None, typer.Option(help="Only these columns, comma separated.")]
ResolutionOption = Annotated[
    Literal["auto"] | None,
    typer.Option(help="auto: use the finest of VIEW_minute, _hour and _day with at most --max-points rows per key."),
]
PointsOption = Annotated[int, typer.Option("--max-points", min=1, help="Maximum rows per key for --resolution auto.")]


@dataclass(frozen=True, slots=True)
class QueryRequest:
    """The arguments of ``fluvial query`` or ``fluvial plot``, mostly under the names of their options.

    Attributes:
        command: the command's name, for examples in error messages.
        table: the name of the view.
        parts: the parts of the key that is given as arguments.
        keys: further keys from ``--key``, each with its parts separated by commas.
    """

    command: str
    table: str
    parts: tuple[str, ...]
    keys: tuple[str, ...]
    start: str | None
    end: str | None
    latest: int | None
    columns: tuple[str, ...]
    order: Literal["newest", "oldest"] | None = None
    limit: int = 0
    resolution: str | None = None
    max_points: int = MAX_POINTS
    zone: str | None = None
    fill: str | None = None
    max_age: str | None = None
    step: str | None = None

    def __post_init__(self) -> None:
        """Reject contradictory options.

        Raises:
            QueryError: there are two time ranges or limits.
        """
        from fluvial.base.query import QueryError

        if self.start is not None and self.latest is not None:
            raise QueryError("--from and --latest cannot be combined", hint="use one of them")
        if self.latest is not None and self.limit:
            raise QueryError(
                "--latest and --limit cannot be combined", hint=f"--latest {self.limit} is each key's limit"
            )
        if self.latest is not None and self.fill:
            raise QueryError("--fill cannot be combined with --latest", hint="use --from")
        for option, value in (("--max-age", self.max_age), ("--step", self.step)):
            if value is not None and not self.fill:
                raise QueryError(f"{option} has no effect without --fill", hint="add --fill previous")
        if self.latest is not None and self.resolution:
            raise QueryError("--resolution cannot be combined with --latest", hint="give the full name, or use --from")


def names(text: str | None) -> tuple[str, ...]:
    """Split a comma-separated list of names."""
    return tuple(c.strip() for c in (text or "").split(",") if c.strip())


def with_view_zone(session: "Any", keyspace: str, request: QueryRequest) -> QueryRequest:
    """Return a request with the zone of the view that it names, unless it has its own."""
    from fluvial.base.query import describe_tables

    if request.zone is not None:
        return request
    zones = {table.name: table.zone for table in describe_tables(session, keyspace)}
    return replace(request, zone=zones.get(request.table))


def plan_request(session: "Any", keyspace: str, request: QueryRequest, now: "datetime") -> "Query":
    """Return the query for a request.

    Raises:
        QueryError, KeyTextError, TimeFormatError: the table, a column or a key does not exist, or a value is malformed.
    """
    from datetime import UTC, timedelta, tzinfo

    from fluvial.base.formats.parsing.timestamps import parse_time
    from fluvial.base.query import QueryError, TimeRange, describe_table, known_keys, parse_key, plan
    from fluvial.base.query.fill import filled_table
    from fluvial.base.query.plan import ALL_TIME
    from fluvial.base.query.zones import load_zone

    zone: tzinfo = UTC
    if request.zone is not None:
        zone = load_zone(request.zone)
    # Device clocks may be ahead.
    until = parse_time(request.end, now, zone) if request.end else now + timedelta(days=1 if request.latest else 0)
    since = parse_time(request.start, now, zone) if request.start else until - timedelta(milliseconds=1)
    span = TimeRange(since, until)
    base, colon, resolution = request.table.partition(":")
    is_auto = request.resolution or (colon and resolution == "auto")
    shape = None if is_auto else describe_table(session, keyspace, request.table)
    if shape is not None and not shape.needs_range:
        if request.fill and shape.time and not request.start:
            raise QueryError("--fill needs the start of a time range", hint="add --from -1d")
        since = shape.localize(since, zone)
        until = shape.localize(until, zone)
        has_end = request.end or (request.fill and shape.time)
        span = TimeRange(since if request.start else ALL_TIME.begin, until if has_end else ALL_TIME.end)
    elif request.start is None and request.latest is None:
        example = " ".join([f"fluvial {request.command}", request.table, *(request.parts or ["KEY…"])])
        raise QueryError("a query needs a time range", hint=f"{example} --from -1h, or --latest 20")
    if shape is None:
        shape = _resolved(session, keyspace, base, span, request.max_points)
    if request.fill:
        shape = filled_table(shape)
    keys = [list(request.parts)] if request.parts or not request.keys else []
    keys += [list(parse_key(text)) for text in request.keys]
    selected = list(dict.fromkeys([*shape.implied_columns, *request.columns])) if request.columns else []
    if all(len(key) == len(shape.key) for key in keys) or not (shape.needs_key or any(keys)):
        return plan(shape, keys, span, columns=selected, order=request.order, limit=request.limit)
    try:
        return plan(shape, [next(key for key in keys if len(key) != len(shape.key))], span)
    except QueryError as e:
        some = known_keys(session, shape)
        examples = "; keys that exist: " + ", ".join(" ".join(k) for k in some) if some else ""
        raise QueryError(e.message + examples, hint=e.hint) from None


def read_all(session: "Any", query: "Query", latest: int | None) -> "pa.Table":
    """Return all rows of a query, or each key's latest ones.

    Raises:
        QueryError: Cassandra does not answer.
    """
    from fluvial.base.query import read, read_latest

    return read_latest(session, query, latest) if latest else read(session, query)


def report_no_rows(session: "Any", query: "Query", latest: int | None) -> None:
    """Print on stderr that there are no rows, and some existing keys."""
    from fluvial.base.formats.quoting import part_text
    from fluvial.base.query import iso, known_keys
    from fluvial.base.query.plan import ALL_TIME

    keys = ", ".join(" ".join(map(part_text, key)) for key in query.keys[:5])
    begin, end = query.range.begin, query.range.end
    if latest or begin == ALL_TIME.begin:
        span = "" if end == ALL_TIME.end else f" before {iso(end)}"
    else:
        span = f" from {iso(begin)}" + ("" if end == ALL_TIME.end else f" to {iso(end)}")
    typer.echo(f"No rows of {query.table.name}{keys and ' for '}{keys}{span}.", err=True)
    some = known_keys(session, query.table)
    if some and not {tuple(map(part_text, key)) for key in query.keys} & set(some):
        typer.echo("Keys that exist: " + ", ".join(" ".join(k) for k in some), err=True)


def _resolved(session: "Any", keyspace: str, base: str, span: "Any", max_points: int) -> "QueryTable":
    """Return the finest of the views ``base``_minute, _hour and _day that has at most ``max_points`` rows per key in a range."""
    from fluvial.base.query import describe_tables, resolve

    tables = describe_tables(session, keyspace)
    known = {t.name: t for t in tables}
    if base in known:
        base = base.rpartition("_")[0] or base
    resolved = resolve(tables, base, span, max_points)
    typer.echo(f"{base}: rows of {resolved.name}.", err=True)
    return resolved
