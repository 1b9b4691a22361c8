"""Commands that read results: ``fluvial query``, ``plot``, ``tables`` and ``series``.

All read the Cassandra tables of views, so "table" here means a view's table. In a chart, the "band" is the area between the
columns min and max. ``fluvial sql`` reuses the options and functions for output formats.
"""

import shlex
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.cli.console import progress
from fluvial.cli.options import (
    MAX_POINTS,
    ColumnsOption,
    FillOption,
    FromOption,
    KeyArgument,
    KeysOption,
    LatestOption,
    MaxAgeOption,
    PointsOption,
    QueryRequest,
    ResolutionOption,
    StepOption,
    TableArgument,
    ToOption,
    ZoneOption,
    any_path,
    names,
    plan_request,
    read_all,
    report_no_rows,
    warn_without_effect,
    with_view_zone,
)
from fluvial.cli.settings import query_settings, settings_for

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from typing import Any

    import pyarrow as pa

    from fluvial.base.query import Query, QueryTable
    from fluvial.settings import Settings

Format = Literal["table", "csv", "spreadsheet", "json", "parquet", "arrow"]
_BY_SUFFIX: "dict[str, Format]" = {
    ".csv": "csv", ".json": "json", ".jsonl": "json", ".ndjson": "json", ".parquet": "parquet", ".arrow": "arrow",
    ".arrows": "arrow",
}  # fmt: skip
_WORKBOOKS = frozenset({".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"})
ROWS_OF_TEXT = 16
MAX_SERIES = 50
SERIES = 1_000

FormatOption = Annotated[
    Format | None,
    typer.Option(
        "--format",
        help="spreadsheet is csv with escaped formulas; json is one object per line; parquet and arrow are binary. "
        "[default: by the suffix of --output, otherwise table]",
    ),
]
OutputOption = Annotated[Path | None, typer.Option("--output", "-o", parser=any_path, help="Write the data to a file.")]
WaitOption = Annotated[
    bool,
    typer.Option(
        "--wait", help="First wait until views and external tables have all that is acknowledged now, up to --timeout."
    ),
]
ListFormat = Literal["table", "csv", "spreadsheet", "json"]
ListFormatOption = Annotated[
    ListFormat,
    typer.Option("--format", help="spreadsheet is csv with escaped formulas; json is one object per line."),
]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(query)
    app.command()(plot)
    app.command()(tables)
    app.command()(series)


def query(
    table: TableArgument,
    key: KeyArgument = None,
    keys: KeysOption = None,
    start: FromOption = None,
    end: ToOption = None,
    latest: LatestOption = None,
    fmt: FormatOption = None,
    plot: Annotated[bool, typer.Option("--plot", help="Draw mean, min and max, or the column of --columns.")] = False,
    columns: ColumnsOption = None,
    limit: Annotated[int, typer.Option(min=0, help="Maximum number of rows; 0 is no limit.")] = 0,
    order: Annotated[
        Literal["newest", "oldest"] | None,
        typer.Option(help="Order of the rows. [default: that of a view which has one, otherwise newest]"),
    ] = None,
    resolution: ResolutionOption = None,
    max_points: PointsOption = MAX_POINTS,
    output: OutputOption = None,
    zone: ZoneOption = None,
    fill: FillOption = None,
    max_age: MaxAgeOption = None,
    step: StepOption = None,
    wait: WaitOption = False,
    timeout: Annotated[
        float | None, typer.Option(help="Time limit of --wait in seconds. [default: sql.timeout_seconds]")
    ] = None,
) -> None:
    """Print the rows of a view, by key and time.

    The range includes its start and excludes its end. It may be left out, and so may the key of a view without
    time buckets.

    Data go to stdout, everything else to stderr. csv, json, parquet and arrow are written while rows are read, so their
    number is not limited by memory. Their times are UTC unless --zone is given.

    Example: fluvial query meter_hour m1 --from -1d --plot
    """
    from fluvial.base.query import QueryError

    settings = query_settings()
    cassandra = settings.cassandra
    if table == "tables":
        _list_tables(fmt, output)
        return
    request = QueryRequest(
        *("query", table, tuple(key or ()), tuple(keys or ()), start, end, latest, names(columns)),
        order=order,
        limit=limit,
        resolution=resolution,
        max_points=max_points,
        zone=zone,
        fill=fill,
        max_age=max_age,
        step=step,
    )
    form = fmt or format_of(output)
    check_output(form, output, sys.stdout.isatty())
    if plot and form != "table" and output is None:
        raise QueryError("--plot and the data would both go to stdout", hint="write the data to a file with --output")
    if wait:
        _wait_for_view(settings, table, timeout)
    else:
        warn_without_effect({"--timeout": timeout}, "without --wait")
    planned = _answer(settings, request, form, plot, output)
    if cassandra.results_archive and start is not None:
        report_expired_rows(planned)


def _wait_for_view(settings: "Settings", table: str, timeout: float | None) -> None:
    from fluvial.serving.freshness import wait_for_views
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    seconds = settings.sql.timeout_seconds if timeout is None else timeout
    wait_for_views(settings, load_applied_catalog(settings), [table], seconds)


def report_expired_rows(query: "Query") -> None:
    """Print on stderr where rows are that the table no longer has."""
    from fluvial.base.query import iso
    from fluvial.base.query.view_table import ViewQueryTable

    table = query.table
    if isinstance(table, ViewQueryTable) and table.layout.retention_ms:
        kept_since = datetime.now(UTC) - timedelta(milliseconds=table.layout.retention_ms)
        if query.range.begin < kept_since:
            archive = f'fluvial sql "FROM archived_{table.name}"'
            typer.echo(f"Rows before {iso(kept_since)} have expired. To read archived rows, run: {archive}", err=True)


def _list_tables(fmt: Format | None, output: Path | None) -> None:
    """Do the same as ``fluvial tables``, because users look for the tables here.

    Raises:
        QueryError: ``fluvial tables`` does not support the format.
    """
    from fluvial.base.query import QueryError

    if output is not None or fmt == "parquet" or fmt == "arrow":
        raise QueryError(
            "the list of Cassandra tables is printed as table, csv or json", hint="fluvial tables --format csv"
        )
    tables(fmt or "table")


def format_of(output: Path | None) -> Format:
    """Return the format for a file name."""
    from fluvial.base.output.plotting import IMAGE_FORMATS
    from fluvial.base.query import QueryError

    if output is None:
        return "table"
    suffix = output.suffix.lower()
    if suffix in IMAGE_FORMATS:
        raise QueryError(f"{output} would be an image; query writes data", hint=f"fluvial plot … --output {output}")
    return _BY_SUFFIX.get(suffix, "table")


def check_output(fmt: Format, output: Path | None, terminal: bool) -> None:
    """Check that no binary format goes to a terminal, and that no file gets the name of a workbook.

    Raises:
        QueryError: the output is one of these.
    """
    from fluvial.base.output.tabular import BINARY
    from fluvial.base.query import QueryError

    if output is not None and output.suffix.lower() in _WORKBOOKS:
        raise QueryError(
            f"{output}: fluvial does not write {output.suffix} files",
            hint=f"spreadsheets open the file of --format spreadsheet --output {output.with_suffix('.csv')}",
        )
    if fmt in BINARY and output is None and terminal:
        raise QueryError(f"{fmt} is binary", hint=f"write it to a file with --output, or pipe it: … --format {fmt} | …")


def _answer(settings: "Settings", request: QueryRequest, fmt: Format, plot: bool, output: Path | None) -> "Query":
    import pyarrow as pa

    from fluvial.base.cassandra import connected
    from fluvial.base.output.tabular import atomic_file, in_zone, write
    from fluvial.base.query.reader import schema_of

    with connected(settings.cassandra, "read") as session:
        local_request = with_view_zone(session, settings.cassandra.keyspace, request)
        # Programs read the other formats, and get UTC unless they ask for a zone.
        shown_zone = local_request.zone if fmt == "table" else request.zone
        planned = plan_request(session, settings.cassandra.keyspace, local_request, datetime.now(UTC))
        if plot and planned.table.time not in ("", *planned.columns):
            planned = replace(planned, columns=(planned.table.time, *planned.columns))
        batches = _read_batches(session, planned, request)
        if fmt != "table" and not plot and not request.latest:
            schema = in_zone(schema_of(planned).empty_table(), shown_zone).schema
            if write_stream((in_zone(batch, shown_zone) for batch in batches), schema, fmt, output) == 0:
                report_no_rows(session, planned, None)
            return planned
        schema = schema_of(planned)
        data = read_all(session, planned, request.latest) if request.latest else pa.Table.from_batches(batches, schema)
        if len(data) == 0:
            report_no_rows(session, planned, request.latest)
    shown = in_zone(data, shown_zone)
    if output is not None:
        with atomic_file(output) as file:
            write(shown, fmt, file)
        typer.echo(f"{len(data):,} rows written to {output}.", err=True)
    if plot and len(data):
        draw_in_terminal(data, planned, request.columns)
    elif output is None and not plot and (len(data) or fmt != "table"):
        write(shown, fmt, sys.stdout.buffer)
    return planned


def _read_batches(session: "Any", query: "Query", request: QueryRequest) -> "Iterator[pa.RecordBatch]":
    from fluvial.base.query import read_batches, read_pages, series
    from fluvial.base.query.fill import FillingReader, parse_fill, seen_in_catalogue

    if not request.fill:
        return read_batches(session, query)
    table = query.table
    fill = parse_fill(table, request.fill, request.max_age, request.step)
    seen = seen_in_catalogue(lambda key: series(session, table.keyspace, table=table.name, prefix=key, limit=1))
    return (page.batch for page in FillingReader(fill, lambda stored: read_pages(session, stored), seen).pages(query))


def write_stream(batches: "Iterator[pa.RecordBatch]", schema: "pa.Schema", fmt: Format, output: Path | None) -> int:
    """Write rows to a file or to stdout as they arrive, in any format except ``table``; return their number."""

    from fluvial.base.output.tabular import atomic_file, write_batches

    if output is None:
        return write_batches(batches, schema, fmt, sys.stdout.buffer)
    with atomic_file(output) as file:
        rows = write_batches(batches, schema, fmt, file)
    typer.echo(f"{rows:,} rows written to {output}.", err=True)
    return rows


def plot(
    table: TableArgument,
    key: KeyArgument = None,
    keys: KeysOption = None,
    start: FromOption = None,
    end: ToOption = None,
    latest: LatestOption = None,
    columns: ColumnsOption = None,
    resolution: ResolutionOption = None,
    max_points: PointsOption = MAX_POINTS,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", parser=any_path, help="Image file: .png, .svg or .pdf. [default: the terminal]"),
    ] = None,
    title: Annotated[str | None, typer.Option(help="The chart's title. [default: view and key]")] = None,
    zone: Annotated[
        str | None,
        typer.Option(help="Time zone of dates and times without one. [default: the view's option zone, otherwise UTC]"),
    ] = None,
) -> None:
    """Draw results as a chart, in the terminal or as an image.

    The column mean is a line, and min to max a band. Otherwise the line is the first number, or that of --columns.
    Several keys are drawn as lines in one image, or as separate charts in the terminal. Rows whose column final is
    false are dashed. The time axis is in UTC.

    Example: fluvial plot meter_hour m1 --key m2 --from -6h --output day.png
    """

    from fluvial.base.cassandra import connected

    request = QueryRequest(
        *("plot", table, tuple(key or ()), tuple(keys or ()), start, end, latest, names(columns)),
        resolution=resolution,
        max_points=max_points,
        zone=zone,
    )
    cassandra = settings_for({}).cassandra
    with connected(cassandra, "read") as session:
        request = with_view_zone(session, cassandra.keyspace, request)
        planned = plan_request(session, cassandra.keyspace, _with_band(request), datetime.now(UTC))
        _check_series_count(len(planned.keys))
        data = read_all(session, planned, latest)
        if len(data) == 0:
            report_no_rows(session, planned, latest)
            return
    if output is None:
        draw_in_terminal(data, planned, request.columns, title)
        return
    _draw_image(data, planned, request.columns, output, title)


def draw_in_terminal(data: "pa.Table", query: "Query", columns: "Sequence[str]", title: str | None = None) -> None:
    """Draw each series as text. With several series, the title contains the key."""
    import shutil

    from rich.console import Console
    from rich.text import Text

    from fluvial.base.output.plotting import BAND, DOT, draw_text, plot_series

    size = shutil.get_terminal_size((100, 30))
    console = Console(highlight=False, soft_wrap=True)
    all_series = _series(data, query)
    for name, rows in all_series:
        lines = draw_text(
            plot_series(rows, query.table.time, columns or _default_columns(query.table)),
            width=size.columns,
            height=max(min(ROWS_OF_TEXT, size.lines - 4), 4),
            title=title if title and len(all_series) == 1 else f"{title or query.table.name} {name}",
        )
        for line in lines:
            text = Text(line)
            text.highlight_regex(f"{BAND}+", "cyan")
            text.highlight_regex(f"{DOT}", "bold yellow")
            console.print(text)


def _draw_image(data: "pa.Table", query: "Query", columns: "Sequence[str]", output: Path, title: str | None) -> None:
    from fluvial.base.output.plotting import draw_image

    lines = _series(data, query)
    shown = title or (f"{query.table.name} {lines[0][0]}" if len(lines) == 1 else query.table.name)
    columns = columns or _default_columns(query.table)
    table = query.table
    with progress() as report:
        draw_image(output, lines, time=table.time, columns=columns, title=shown, step_ms=table.window_ms, report=report)
    typer.echo(f"{len(data):,} rows of {len(lines)} series drawn in {output}.", err=True)


def _default_columns(table: "QueryTable") -> list[str]:
    """Return the columns of which the first number is drawn."""
    return ["mean", *(name for name, _ in table.columns if name != table.time)]


def _with_band(request: QueryRequest) -> QueryRequest:
    """Return the request for all columns, which the band and the marks of open windows need."""

    return replace(request, columns=())


def _series(data: "pa.Table", query: "Query") -> "list[tuple[str, pa.Table]]":
    """Return the rows of each series, with its name.

    Raises:
        PlotError: there are too many series.
    """
    from fluvial.base.output.plotting import PlotError
    from fluvial.base.query.view_table import ViewQueryTable

    t = query.table
    if not isinstance(t, ViewQueryTable):
        raise PlotError(f"{t.name} is no view", hint=f"fluvial query {t.name}")
    # Series with the same key, such as a site's sensors, are distinguished by the texts in the order of the view.
    texts = [name for name, _ in t.layout.sort_order if t.layout.sql_types[name] == "VARCHAR"]
    others = [name for name in texts if t.layout.time and name in data.column_names]
    data = _as_plotted(data, t, others)
    if t.key and not any(query.keys):
        parts = " ".join(name.upper() for name, _ in t.key)
        raise PlotError(f"a chart of {t.name} needs a key", hint=f"fluvial plot {t.name} {parts}")
    all_series = []
    for key in query.keys:
        named = {name: str(value) for (name, _), value in zip(t.key, key, strict=True) if name in data.column_names}
        rows = data if len(query.keys) == 1 else _only(data, named)
        if not others:
            all_series += [(" ".join(map(str, key)), rows)] if len(rows) else []
            continue
        for other in sorted({tuple(row.values()) for row in rows.select(others).to_pylist()}):
            named = dict(zip(others, other, strict=True))
            all_series.append((" ".join(map(str, (*key, *other))), _only(rows, named)))
    _check_series_count(len(all_series))
    return all_series


def _as_plotted(rows: "pa.Table", table: "QueryTable", labels: "Sequence[str]") -> "pa.Table":
    """Return the rows of a view that have a time, with their numbers as doubles, and their keys and labels as texts."""
    import pyarrow as pa
    import pyarrow.compute as pc

    from fluvial.base.output.plotting import PlotError
    from fluvial.base.output.tabular import is_number
    from fluvial.base.results.key_names import name_value
    from fluvial.base.results.layout import CATALOGUED_MS

    if not table.time:
        raise PlotError(f"{table.name} has no time column", hint=f"fluvial query {table.name}")
    columns = {f.name: rows[f.name].cast(pa.float64(), safe=False) for f in rows.schema if is_number(f.type)}
    if dict(table.columns).get("final") == "boolean" and "final" in rows.column_names:
        columns["final"] = rows["final"]
    for name in {*dict(table.key), *labels}.intersection(rows.column_names):
        columns[name] = list(map(name_value, rows[name].to_pylist()))
    times = columns[table.time] = rows[table.time].cast(pa.timestamp("ms"), safe=False).cast(pa.int64())
    return pa.table(columns).filter(pc.and_(pc.greater(times, CATALOGUED_MS.start), pc.less(times, CATALOGUED_MS.stop)))


def _only(rows: "pa.Table", named: "Mapping[str, Any]") -> "pa.Table":
    import pyarrow.compute as pc

    for name, value in named.items():
        rows = rows.filter(pc.equal(rows[name], value))
    return rows


def _check_series_count(series: int) -> None:
    from fluvial.base.output.plotting import PlotError

    if series > MAX_SERIES:
        raise PlotError(f"{series} series in one image", hint=f"select at most {MAX_SERIES}")


def tables(fmt: ListFormatOption = "table") -> None:
    """List the Cassandra tables of views.

    Each is shown with its key. CSV and JSON also contain the time bucket, the window and the columns.
    To see the declared tables too, run `fluvial sql "SHOW TABLES"`.

    Example: fluvial tables
    """
    from fluvial.base.cassandra import connected
    from fluvial.base.query import describe_tables

    cassandra = settings_for({}).cassandra
    with connected(cassandra, "read") as session:
        described = describe_tables(session, cassandra.keyspace)
    if fmt == "table":
        width = max((len(t.name) for t in described), default=0)
        for t in described:
            typer.echo(f"{t.name:<{width}}  {' '.join(name.upper() for name, _ in t.key)}")
        return
    _show(_as_rows(described), fmt)


def series(
    table: Annotated[
        str | None, typer.Argument(metavar="view", help="A view. [default: count the series of each]")
    ] = None,
    prefix: Annotated[str, typer.Argument(help="Only keys with this prefix: sensor-00, or s1,temp.")] = "",
    site: Annotated[
        str | None, typer.Option(help="List the sensors of a site on its newest day, from site_day.")
    ] = None,
    after: Annotated[
        str | None, typer.Option(help="Only keys after this one, such as the last key of the previous page.")
    ] = None,
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of series.")] = SERIES,
    fmt: ListFormatOption = "table",
    rebuild: Annotated[
        bool, typer.Option("--rebuild", help="Rebuild the catalogue of the given view, or of all.")
    ] = False,
) -> None:
    """List the keys that have results, and since when.

    The sink maintains this catalogue. --rebuild adds rows that are older than the catalogue; it reads the key of every
    partition, and can run at any time.

    Example: fluvial series meter_hour m1 --limit 20
    """
    from fluvial.base.cassandra import connected
    from fluvial.base.query import QueryError, describe_table, describe_tables
    from fluvial.base.query import series as listed

    settings = settings_for({})
    keyspace = settings.cassandra.keyspace
    if rebuild:
        warn_without_effect(
            {
                "PREFIX": prefix,
                "--site": site,
                "--after": after,
                "--limit": limit != SERIES,
                "--format": fmt != "table",
            },
            "with --rebuild",
        )

        _rebuild_series(settings, table)
        return
    with connected(settings.cassandra, "read") as session:
        if site is not None:
            warn_without_effect({"--after": after}, "with --site")
            if table is not None:
                raise QueryError("--site reads site_day and takes no view", hint=f"fluvial series --site {site}")
            entries = _of_site(session, keyspace, site, limit)
            _show(entries, fmt)
            if len(entries) == limit:
                typer.echo(f"Showing the first {limit:,}; use --limit for more.", err=True)
        elif table is None:
            warn_without_effect({"--after": after, "--limit": limit != SERIES}, "without a view")
            _show(_counts(session, keyspace, [t.name for t in describe_tables(session, keyspace)]), fmt)
        else:
            from fluvial.base.query.views.listed_keys import name_series

            described = describe_table(session, keyspace, table)
            entries = listed(session, keyspace, table=table, prefix=prefix, after=after, limit=limit)
            _show(_with_text(name_series(session, described, entries)), fmt)
            if len(entries) == limit:
                last = shlex.quote(_with_text(entries)["key"][-1].as_py())
                typer.echo(f"Showing the first {limit:,}; continue with --after {last}, or use --limit.", err=True)


def _rebuild_series(settings: "Settings", table: str | None) -> None:
    from fluvial.sinks.series_catalogue import rebuild_series

    rejected = 0
    for done in rebuild_series(settings.cassandra, table):
        rejected += done.rejected
        lacking = f"; Cassandra rejects {done.rejected:,} more" if done.rejected else ""
        typer.echo(f"{done.table}: {done.series:,} series of {done.partitions:,} partitions{lacking}", err=True)
    if rejected:
        raise typer.Exit(1)


def _as_rows(tables: "list[QueryTable]") -> "pa.Table":
    import pyarrow as pa

    return pa.table(
        {
            "table": [t.name for t in tables],
            "key": pa.array([[name for name, _ in t.key] for t in tables], pa.list_(pa.string())),
            "bucket": pa.array([t.bucket for t in tables], pa.string()),
            "time": [t.time or None for t in tables],
            "window_ms": pa.array([t.window_ms for t in tables], pa.int64()),
            "columns": pa.array([[f"{n} {k}" for n, k in t.columns] for t in tables], pa.list_(pa.string())),
        }
    )


def _with_text(entries: "pa.Table") -> "pa.Table":
    import pyarrow as pa

    from fluvial.base.query import key_text

    keys = pa.array([key_text(key) for key in entries["key"].to_pylist()], pa.string())
    return entries.set_column(0, "key", keys)


def _counts(session: "Any", keyspace: str, names: list[str]) -> "pa.Table":
    import pyarrow as pa

    from fluvial.base.formats.columnar.arrow import UTC_MS
    from fluvial.base.query.tables import all_series

    rows = []
    for name in names:
        count, first, last = 0, None, None
        for _, begin, end in all_series(session, keyspace, table=name):
            count += 1
            first = begin if first is None or (begin is not None and begin < first) else first
            last = end if last is None or (end is not None and end > last) else last
        if count:
            rows.append({"table": name, "series": count, "first_seen": first, "last_seen": last})
    schema = pa.schema({"table": pa.string(), "series": pa.int64(), "first_seen": UTC_MS, "last_seen": UTC_MS})
    return pa.Table.from_pylist(rows, schema)


def _of_site(session: "Any", keyspace: str, site: str, limit: int) -> "pa.Table":
    from fluvial.base.query import QueryError, TimeRange, describe_table, plan, read, read_latest

    shape = describe_table(session, keyspace, "site_day")
    columns = ["sensor_id", "metric", "window_start", "count", "mean", "min", "max", "last", "final"]
    ahead = datetime.now(UTC) + timedelta(days=2)
    newest = read_latest(session, plan(shape, [[site]], TimeRange(ahead - timedelta(days=1), ahead)), 1)
    if not len(newest):
        raise QueryError(f"site {site} has no rows", hint="`fluvial series site_day` lists the sites")
    day = newest["window_start"][0].as_py()
    span = TimeRange(day, day + timedelta(days=1))
    return read(session, plan(shape, [[site]], span, columns=columns, limit=limit))


def _show(rows: "pa.Table", fmt: ListFormat) -> None:
    from fluvial.base.output.tabular import write

    write(rows, fmt, sys.stdout.buffer)
