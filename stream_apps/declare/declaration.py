"""`Declaration`: all that one SQL file or Python module declares, such as tables, views, functions and pipelines.

The planner combines the declarations of a deployment into its catalog. Pipelines, their lookups and alert rules are translated
into SQL before that.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fluvial.base.formats.parsing.arguments import CheckedArguments, as_tuple_of
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.pipelines.alert_rules import AlertRule
from fluvial.stream_apps.declare.pipelines.lookups import Lookup
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.sql.definitions import Macro, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import Function, as_functions
from fluvial.stream_apps.declare.topics import Topic

SHIPPED_SCHEMA_DIR = Path(__file__).parents[2] / "schemas"


@dataclass(frozen=True, slots=True)
class SqlSource:
    """The text of some statements. Errors call it ``file``, even if Python has supplied it.

    Its ``origin`` is the user, an application that is shipped with fluvial, or the translation of a Python declaration.
    """

    file: str
    text: str
    is_file: bool = False
    origin: Literal["user", "shipped", "translated"] = "user"

    @property
    def lines(self) -> list[str]:
        """The lines of the text, without what can differ between checkouts: line endings, a BOM and trailing whitespace."""
        return re.split(r"\r\n?|\n", self.text.removeprefix("\ufeff").rstrip())


@dataclass(frozen=True, slots=True)
class Declaration(metaclass=CheckedArguments):
    """The declarations of one module.

    Attributes:
        pipelines: its pipelines. The pipelines that they read are included automatically.
        schema_dir: the directory of its Avro files.
        alerts: its alert rules, which can refer to any pipeline of the deployment.
        schemas: Avro schemas of events as dicts, instead of files.
        lookups: lookups that no pipeline joins, as when only SQL reads them. The others are included automatically.
        topics: topics that only views read. The topics of pipelines are included automatically.
        tables: tables that are declared in SQL; see `from_sql`.
        views: materialized views and saved queries, likewise.
        macros: likewise.
        functions: the functions with `@fluvial.function`, which any view of the deployment can call.
    """

    pipelines: tuple[Pipeline, ...] = ()
    schema_dir: Path = SHIPPED_SCHEMA_DIR
    alerts: tuple[AlertRule, ...] = ()
    schemas: tuple[Mapping[str, Any], ...] = field(default=(), kw_only=True, repr=False, hash=False)
    lookups: tuple[Lookup, ...] = field(default=(), kw_only=True, repr=False)
    topics: tuple[Topic, ...] = field(default=(), kw_only=True, repr=False)
    tables: tuple[SqlTable, ...] = field(default=(), kw_only=True, repr=False)
    views: tuple[View, ...] = field(default=(), kw_only=True, repr=False)
    macros: tuple[Macro, ...] = field(default=(), kw_only=True, repr=False)
    functions: tuple[Function[..., Any], ...] = field(default=(), kw_only=True, repr=False)
    # The SQL text, and the statements that were read from it. `sql` compares these, since `dataclasses.replace` can change them.
    parsed: tuple[SqlSource, object] | None = field(default=None, kw_only=True, repr=False, compare=False)

    if TYPE_CHECKING:

        def __init__(
            self,
            pipelines: Pipeline | Sequence[Pipeline] = (),
            schema_dir: Path | str = ...,
            alerts: AlertRule | Sequence[AlertRule] = (),
            *,
            schemas: Mapping[str, Any] | Sequence[Mapping[str, Any]] = (),
            lookups: Lookup | Sequence[Lookup] = (),
            topics: Topic | Sequence[Topic] = (),
            tables: Sequence[SqlTable] = (),
            views: Sequence[View] = (),
            macros: Sequence[Macro] = (),
            functions: Function[..., Any] | Sequence[Function[..., Any]] = (),
            parsed: tuple[SqlSource, object] | None = None,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Check the types.

        Raises:
            PipelineError: one is wrong.
        """
        object.__setattr__(self, "pipelines", as_tuple_of(self.pipelines, Pipeline, "Declaration: pipelines"))
        object.__setattr__(self, "alerts", as_tuple_of(self.alerts, AlertRule, "Declaration: alerts"))
        object.__setattr__(self, "schemas", as_tuple_of(self.schemas, dict, "Declaration: schemas"))
        object.__setattr__(self, "lookups", as_tuple_of(self.lookups, Lookup, "Declaration: lookups"))
        object.__setattr__(self, "topics", as_tuple_of(self.topics, Topic, "Declaration: topics"))
        if not isinstance(self.schema_dir, str | Path):
            raise PipelineError(
                f"Declaration: schema_dir is a {type(self.schema_dir).__name__}, not a directory",
                hint="put all pipelines into one tuple: Declaration((FIRST, SECOND), schema_dir=Path(__file__).parent)",
            )
        object.__setattr__(self, "schema_dir", Path(self.schema_dir))
        object.__setattr__(self, "tables", as_tuple_of(self.tables, SqlTable, "Declaration: tables"))
        object.__setattr__(self, "views", as_tuple_of(self.views, View, "Declaration: views"))
        object.__setattr__(self, "macros", as_tuple_of(self.macros, Macro, "Declaration: macros"))
        object.__setattr__(self, "functions", as_functions(self.functions))

    @property
    def sql(self) -> SqlSource | None:
        """The text of its tables, views and macros."""
        return self.parsed[0] if self.parsed and self.parsed[1] == (self.tables, self.views, self.macros) else None

    @property
    def names(self) -> list[str]:
        """The names of its tables and views, however they are written."""
        return [
            *(one.name for one in self.tables),
            *(one.name for one in self.views),
            *(one.name for one in self.pipelines),
        ]

    @property
    def needs_translation(self) -> bool:
        """Whether it has parts that must become SQL before they are planned."""
        return bool(self.pipelines or self.alerts or self.lookups)

    @classmethod
    def from_sql(cls, text: str, file: str = "<sql>", *, functions: Sequence[Function[..., Any]] = ()) -> "Declaration":
        """Return the tables, views and macros that a SQL text declares. Errors call the text ``file``.

        Views may read the tables of other declarations, so their queries are checked when all are planned together.

        Raises:
            PipelineError: a statement is invalid. The message has its line and column.
        """
        if not isinstance(text, str) or (text.endswith(".sql") and len(text.split()) == 1):
            raise PipelineError(
                f"Declaration.from_sql needs statements, not {text!r:.80}", hint='use Path("views.sql").read_text()'
            )
        return add_functions(parse_sql(SqlSource(str(file), text)), functions)


def parse_sql(source: SqlSource) -> Declaration:
    """Return the declaration with the statements of a text. An invalid statement raises a `PipelineError`."""
    from fluvial.stream_apps.declare.sql.statements import read_statements  # loads DuckDB

    tables, views, macros = read_statements(source.text, source.file)
    statements = (tuple(tables), tuple(views), tuple(macros))
    return Declaration(tables=tables, views=views, macros=macros, parsed=(source, statements))


def add_functions(declaration: Declaration, functions: object) -> Declaration:
    """Return a declaration with one further function or several."""
    return replace(declaration, functions=(*declaration.functions, *as_functions(functions)))
