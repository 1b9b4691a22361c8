"""Runs a text of ``fluvial sql`` that may write (``INSERT``, ``DELETE``), or may have several statements.

Before a write, the table is "protected": the write is recorded after a snapshot, so that it can be undone. The resulting
`Protection` has the id that the write's records carry, and a note that tells the user how to undo it. If there is no way back, a
``DELETE`` needs the user's consent.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from typing import TYPE_CHECKING

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.output.tabular import BINARY
from fluvial.cli.sql_session import SqlSession
from fluvial.errors import DeletionError, FluvialError
from fluvial.operations.writing.scripts import Delete, Insert, ScriptQuery, Statement, read_script
from fluvial.serving.sql import StatementError

if TYPE_CHECKING:
    from fluvial.deployment.snapshots.model import WriteKind
    from fluvial.operations.backups.protected_writes import Protection
    from fluvial.operations.writing.table_writer import TableWriter


class ScriptRunner:
    """Runs the statements of texts in their order. ``connections`` closes what it opens."""

    def __init__(self, session: SqlSession, connections: ExitStack) -> None:
        self._session = session
        self._connections = connections
        # The id of each protected write, by table and kind. Within a text, statements with the same id are undone together.
        self._write_ids: dict[tuple[str, str], str] = {}

    def run(self, text: str) -> None:
        """Run the statements up to the first that fails.

        Raises:
            FluvialError: a statement fails. If any statement is malformed, none has run.
        """
        statements = read_script(text, self._session.catalog)
        self._check_output(statements)
        self._write_ids.clear()
        for number, statement in enumerate(statements, start=1):
            try:
                if isinstance(statement, ScriptQuery):
                    # With all of the text, errors have the right line.
                    self._session.print_result(text if len(statements) == 1 else statement.text)
                else:
                    self._write(statement)
            except FluvialError as error:
                if len(statements) > 1:
                    error.message = f"statement {number}, from line {statement.location.line}: {error.message}"
                raise
        if self._session.options.wait_seconds is not None:
            self._wait_for_views(statements, self._session.options.wait_seconds)

    @cached_property
    def _writer(self) -> "TableWriter":
        from fluvial.operations.writing.table_writer import TableWriter  # takes seconds to import

        session = self._session
        writer = TableWriter(
            session.settings, session.catalog, session.open_database, self._confirm_deletion, self._protect
        )
        return self._connections.enter_context(writer)

    def _protect(self, statement: Insert | Delete) -> str:
        from fluvial.operations.backups.protected_writes import protect_write  # slow to import

        table = statement.table.name
        is_deletion = isinstance(statement, Delete)
        kind: WriteKind = "DELETE" if is_deletion else "INSERT"
        if (table, kind) not in self._write_ids:
            protection = protect_write(self._session.settings, table, kind)
            if protection.statement or is_deletion:
                typer.echo(protection.note, err=True)
            if is_deletion and protection.is_irreversible:
                self._ask(f"Delete rows from {table}?", protection)
            self._write_ids[table, kind] = protection.statement
        return self._write_ids[table, kind]

    def _confirm_deletion(self, table: str, count: int, statement: str) -> None:
        from fluvial.operations.backups.protected_writes import protect_write  # slow to import

        # Before the question, whose answer may depend on whether there is a way back.
        protection = protect_write(self._session.settings, table, "DELETE", statement)
        typer.echo(protection.note, err=True)
        self._ask(f"Delete {count_of(count, 'event')} from {table}?", protection)

    def _ask(self, question: str, protection: "Protection") -> None:
        try:
            self._session.consent.ask_about_loss(question, protection)
        except typer.Abort:  # Ctrl-C ends the statement, not the prompt
            raise DeletionError("nothing was deleted", hint="try the condition in a SELECT") from None

    def _check_output(self, statements: Sequence[Statement]) -> None:
        queries = sum(isinstance(statement, ScriptQuery) for statement in statements)
        if self._session.output is not None and queries != 1:
            raise StatementError(f"--output takes the rows of one query, not of {queries}", hint="remove --output")
        if self._session.format in BINARY and queries > 1:
            raise StatementError(f"{self._session.format} holds the rows of one query", hint="run one at a time")

    def _write(self, statement: Insert | Delete) -> None:
        session = self._session
        result = self._writer.write(statement, session.options)
        rows = count_of(result.rows, "row")
        action = "inserted into" if isinstance(statement, Insert) else "deleted from"
        # Programs read the other formats.
        typer.echo(f"{rows} {action} {statement.table.name}", err=session.format != "table")
        for warning in result.warnings:
            typer.echo(f"Warning: {warning}", err=True)

    def _wait_for_views(self, statements: Sequence[Statement], seconds: float) -> None:
        """Return only when the views of the written tables have the changes."""
        from fluvial.serving.freshness import wait_for_views  # loads the clients of Kafka

        session = self._session
        tables = {statement.table.name for statement in statements if not isinstance(statement, ScriptQuery)}
        catalog = session.catalogs.complete  # planned only now, while the workers process the rows
        views = catalog.select_views(session.settings.worker.pipelines)
        if names := [view.name for view in views if tables & view.tables.keys()]:
            wait_for_views(session.settings, catalog, names, seconds)
