"""``fluvial sql``: runs the given statements over tables and views, or reads them at a prompt.

A single query takes a short path, which imports little. A "script" is a text that may write or may have several statements, and
goes to `ScriptRunner`. The sandbox for queries is started early to hide its start-up time.
"""

import re
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.consent import AcceptDataLossOption, Consent
from fluvial.cli.console import print_error
from fluvial.cli.options import ZoneOption
from fluvial.cli.preloading import preload_parser
from fluvial.cli.query import FormatOption, OutputOption, WaitOption, check_output, format_of
from fluvial.cli.settings import query_settings, settings_for
from fluvial.errors import FluvialError

if TYPE_CHECKING:
    from fluvial.cli.sql_scripts import ScriptRunner
    from fluvial.cli.sql_session import SqlSession

PROMPT, CONTINUATION = "sql> ", "...> "
# Any other text is one query at most.
_MAY_BE_SCRIPT = re.compile(
    r";\s*\S|\b(insert|delete|update|merge|truncate|copy|create|alter|drop|begin|commit|rollback)\b", re.IGNORECASE
)
# Such an INSERT usually needs neither Cassandra nor a sandbox.
_INSERT_OF_VALUES = re.compile(r"\s*insert\b[^;]*?\bvalues\b", re.IGNORECASE)


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(sql)


def sql(
    statement: Annotated[
        str | None,
        typer.Argument(help="SELECT, INSERT or DELETE in DuckDB's dialect. [default: a prompt, or what is piped in]"),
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
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask on a terminal before events are deleted.")] = False,
    accept_data_loss: AcceptDataLossOption = False,
) -> None:
    """Run SQL over tables, views, alerts and archives.

    Conditions on keys and time decide what is read. SHOW TABLES lists what you can read, and DESCRIBE its columns.
    INSERT and DELETE change the rows of a table, and views follow. Several statements run in order, until one fails.
    With storage.url, each prints the command that takes it back. A DELETE that has no such undo needs your consent.
    At the prompt, end each statement with a semicolon, and leave with Ctrl-D.

    Example: fluvial sql "SELECT building, max(typical) FROM building_day WHERE day > now() - INTERVAL 7 DAY GROUP BY 1"

    Example: fluvial sql "INSERT INTO readings VALUES ('m1', now(), 2.5)"
    """
    from fluvial.serving.sandbox_start import starting_sandbox_early

    form = fmt or format_of(output)
    if statement is None and not sys.stdin.isatty():
        statement = sys.stdin.read()
    is_one_query = statement is not None and not _MAY_BE_SCRIPT.search(statement)
    load_settings = query_settings if is_one_query else settings_for
    settings = load_settings({"sql.timeout_seconds": timeout})
    expects_queries = statement is None or not _INSERT_OF_VALUES.match(statement)
    with ExitStack() as connections:
        if expects_queries:
            connections.enter_context(starting_sandbox_early(settings.sql.memory_mb))
        preload_parser()
        from fluvial.base.output.tabular import BINARY
        from fluvial.cli.sql_catalog import SqlCatalogs
        from fluvial.cli.sql_session import SqlSession
        from fluvial.serving.sql import Options, StatementError, connect

        check_output(form, output, sys.stdout.isatty())
        if statement is None and output is not None:
            raise StatementError("--output needs a statement", hint=f'fluvial sql "SELECT …" --output {output}')
        options = Options(
            zone,
            max_read,
            "--max-read {}",
            types="exact" if form in BINARY else "plain",
            zone_option="--zone {}",
            warn=lambda text: typer.echo(f"Warning: {text}", err=True),
            wait_seconds=settings.sql.timeout_seconds if wait else None,
        )
        catalogs = SqlCatalogs(settings, options.wait_seconds)
        catalog = catalogs.complete if statement is None else catalogs.choose(statement)
        open_database = cache(lambda: connections.enter_context(connect(settings, catalog, catalogs.view_names)))
        if statement is None or not _MAY_BE_SCRIPT.search(statement):  # the form of a script is checked without servers
            open_database()
        consent = Consent(yes or not sys.stdin.isatty(), accept_data_loss)
        session = SqlSession(settings, catalog, catalogs, open_database, options, form, output, consent)
        run = _build_runner(session, connections)
        if statement is None:
            prompt(run)
        else:
            run(statement)


def _build_runner(session: "SqlSession", connections: ExitStack) -> Callable[[str], None]:
    """Return a function that runs the statements of a text."""

    @cache
    def open_script_runner() -> "ScriptRunner":
        from fluvial.cli.sql_scripts import ScriptRunner

        return ScriptRunner(session, connections)

    def run(text: str) -> None:
        if _MAY_BE_SCRIPT.search(text):
            open_script_runner().run(text)
        else:
            session.print_result(text)

    return run


def prompt(run: Callable[[str], None]) -> None:
    """Run statements from the terminal until its end. An error or Ctrl-C only ends the current one."""
    with suppress(ImportError):
        import readline  # noqa: F401 (gives `input` line editing and a history)

    typer.echo("End statements with a semicolon. SHOW TABLES; lists the tables and views. Ctrl-D leaves.", err=True)
    while True:
        try:
            lines = [input(PROMPT)]
            if lines[0].strip().rstrip(";").lower() in ("exit", "quit", "\\q"):
                return
            while "".join(lines).strip() and not lines[-1].rstrip().endswith(";"):
                lines.append(input(CONTINUATION))
            if "".join(lines).strip("; \t"):
                run("\n".join(lines))
        except FluvialError as error:
            print_error(error.message, error.hint)
        except KeyboardInterrupt:
            typer.echo(err=True)
        except EOFError:
            typer.echo(err=True)
            return
