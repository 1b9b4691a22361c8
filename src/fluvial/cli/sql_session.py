"""What all statements of one ``fluvial sql`` share, and how their rows are printed."""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from fluvial.base.output.tabular import atomic_file, write
from fluvial.cli.consent import Consent
from fluvial.cli.console import progress
from fluvial.cli.query import Format, write_stream
from fluvial.cli.sql_catalog import SqlCatalogs
from fluvial.serving.sql import Database, LimitError, Options
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

# Aligning columns needs all rows as text in memory.
MAX_ALIGNED_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class SqlSession:
    """The deployment and the command-line options with which the statements of one command run.

    Attributes:
        catalog: the declarations that the statements need. To save time, it may lack the views.
        catalogs: plans the complete catalog on demand.
        open_database: returns the connection that runs queries, and opens it at the first call.
        output: the file for the rows; None for stdout.
        consent: what the user has agreed to in advance, for deletions.
    """

    settings: Settings
    catalog: Catalog
    catalogs: SqlCatalogs
    open_database: Callable[[], Database]
    options: Options
    format: Format
    output: Path | None
    consent: Consent

    def print_result(self, statement: str) -> None:
        """Run a query and write its rows.

        Raises:
            FluvialError: it fails, or has too many rows for an aligned table.
        """
        options = self.options
        with ExitStack() as stack:
            # A progress bar would be drawn between the rows that a terminal gets.
            if self.format == "table" or self.output is not None or not sys.stdout.isatty():
                options = replace(options, report=stack.enter_context(progress()))
            if self.format != "table":
                with self.open_database().stream(statement, options) as result:
                    write_stream(result.batches, result.schema, self.format, self.output)
            else:
                rows, _ = self.open_database().collect(statement, options, MAX_ALIGNED_ROWS + 1)
        if self.format == "table":
            if len(rows) > MAX_ALIGNED_ROWS:
                raise LimitError(
                    f"the result has more than {MAX_ALIGNED_ROWS:,} rows", hint="add a LIMIT, or use --format csv"
                )
            with ExitStack() as stack:
                file = sys.stdout.buffer if self.output is None else stack.enter_context(atomic_file(self.output))
                write(rows, self.format, file)
        sys.stdout.buffer.flush()
