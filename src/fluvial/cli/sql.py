"""``fluvial sql``: one statement, or a prompt."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.console import print_error, progress
from fluvial.cli.options import ZoneOption
from fluvial.cli.query import Format, FormatOption, OutputOption, WaitOption, check_output, format_of, write_stream
from fluvial.cli.settings import settings_for
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.serving.sql import Database, Options

PROMPT, CONTINUATION = "sql> ", "...> "
# Aligning columns needs all rows as text in memory.
MAX_ALIGNED_ROWS = 100_000


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(sql)


def sql(
    statement: Annotated[
        str | None, typer.Argument(help="A SELECT in DuckDB's dialect. [default: a prompt, or what is piped in]")
    ] = None,
    fmt: FormatOption = None,
    output: OutputOption = None,
    zone: ZoneOption = None,
    max_read: Annotated[
        int | None, typer.Option(min=1, help="Allow a statement to read so many rows. [default: sql.max_read]")
    ] = None,
    timeout: Annotated[
        float | None, typer.Option(help="Time limit of a statement in seconds. [default: sql.timeout_seconds]")
    ] = None,
    wait: WaitOption = False,
) -> None:
    """Run SQL over tables, results, alerts, lookups and archives.

    Statements can only read. Their conditions on keys and time decide what is read. SHOW TABLES lists the
    tables, and DESCRIBE their columns. At the prompt, end each statement with a semicolon, and leave with Ctrl-D.

    Example: fluvial sql "SELECT sensor_id, max(max) FROM sensor_hour WHERE window_start > now() - INTERVAL 7 DAY GROUP BY 1"
    """

    from fluvial.serving.output.tabular import BINARY
    from fluvial.serving.sql import Options, StatementError, connect

    settings = settings_for({"sql.timeout_seconds": timeout})
    form = fmt or format_of(output)
    check_output(form, output, sys.stdout.isatty())
    if statement is None and not sys.stdin.isatty():
        statement = sys.stdin.read()
    if statement is None and output is not None:
        raise StatementError("--output needs a statement", hint=f'fluvial sql "SELECT …" --output {output}')
    options = Options(
        zone,
        max_read,
        "--max-read {}",
        types="exact" if form in BINARY else "plain",
        zone_option="--zone {}",
        wait_seconds=settings.sql.timeout_seconds if wait else None,
    )
    with connect(settings) as database:
        if statement is None:
            prompt(database, options, form)
        else:
            print_result(database, statement, options, form, output)


def prompt(database: "Database", options: "Options", fmt: Format) -> None:
    """Run statements from the terminal until its end. An error or Ctrl-C only ends the current one."""
    from contextlib import suppress

    with suppress(ImportError):
        import readline  # noqa: F401 (gives `input` line editing and a history)

    typer.echo("End statements with a semicolon. SHOW TABLES; lists the tables. Ctrl-D leaves.", err=True)
    while True:
        try:
            lines = [input(PROMPT)]
            if lines[0].strip().rstrip(";").lower() in ("exit", "quit", "\\q"):
                return
            while "".join(lines).strip() and not lines[-1].rstrip().endswith(";"):
                lines.append(input(CONTINUATION))
            if "".join(lines).strip("; \t"):
                print_result(database, "\n".join(lines), options, fmt, None)
        except FluvialError as error:
            print_error(error.message, error.hint)
        except KeyboardInterrupt:
            typer.echo(err=True)
        except EOFError:
            typer.echo(err=True)
            return


def print_result(database: "Database", statement: str, options: "Options", fmt: Format, output: Path | None) -> None:
    """Run a statement and write its rows.

    Raises:
        FluvialError: it fails, or has too many rows for an aligned table.
    """
    from contextlib import ExitStack

    from fluvial.serving.output.tabular import atomic_file, write
    from fluvial.serving.sql import LimitError

    options = replace(options, warn=lambda text: typer.echo(f"Warning: {text}", err=True))
    with ExitStack() as stack:
        # A progress bar would be drawn between the rows that a terminal gets.
        if fmt == "table" or output is not None or not sys.stdout.isatty():
            options = replace(options, report=stack.enter_context(progress()))
        if fmt != "table":
            with database.stream(statement, options) as result:
                write_stream(result.batches, result.schema, fmt, output)
        else:
            rows, _ = database.collect(statement, options, MAX_ALIGNED_ROWS + 1)
    if fmt == "table":
        if len(rows) > MAX_ALIGNED_ROWS:
            raise LimitError(
                f"the result has more than {MAX_ALIGNED_ROWS:,} rows", hint="add a LIMIT, or use --format csv"
            )
        with ExitStack() as stack:
            write(rows, fmt, sys.stdout.buffer if output is None else stack.enter_context(atomic_file(output)))
    sys.stdout.buffer.flush()
