"""All that one file declares: tables and views, or pipelines."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.parsing.arguments import CheckedArguments, as_tuple_of
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.opaque import AlertRule, Lookup, Pipeline
from fluvial.stream_apps.declare.sql.definitions import Macro, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import Function, as_functions


@dataclass(frozen=True, slots=True)
class Declaration(metaclass=CheckedArguments):
    """The declarations of one module.

    Attributes:
        pipelines: its pipelines. Those that they read are included automatically.
        schema_dir: the directory of its Avro and CQL files.
        alerts: its alert rules, which can refer to any pipeline of the deployment.
        schemas: Avro schemas of events as dicts, instead of files.
        lookups: lookups that no pipeline joins, such as those for SQL. The others are included automatically.
        tables: tables that are declared in SQL; see `from_sql`.
        views: materialized views and saved queries, likewise.
        macros: likewise.
        functions: those with `@fluvial.function`, which any view of the deployment can call.
    """

    pipelines: tuple[Pipeline, ...] = ()
    schema_dir: Path = Path(__file__).parents[2] / "schemas"
    alerts: tuple[AlertRule, ...] = ()
    schemas: tuple[Mapping[str, Any], ...] = field(default=(), kw_only=True, repr=False, hash=False)
    lookups: tuple[Lookup, ...] = field(default=(), kw_only=True, repr=False)
    tables: tuple[SqlTable, ...] = field(default=(), kw_only=True, repr=False)
    views: tuple[View, ...] = field(default=(), kw_only=True, repr=False)
    macros: tuple[Macro, ...] = field(default=(), kw_only=True, repr=False)
    functions: tuple[Function[..., Any], ...] = field(default=(), kw_only=True, repr=False)

    if TYPE_CHECKING:

        def __init__(
            self,
            pipelines: Pipeline | Sequence[Pipeline] = (),
            schema_dir: Path | str = ...,
            alerts: AlertRule | Sequence[AlertRule] = (),
            *,
            schemas: Mapping[str, Any] | Sequence[Mapping[str, Any]] = (),
            lookups: Lookup | Sequence[Lookup] = (),
            tables: Sequence[SqlTable] = (),
            views: Sequence[View] = (),
            macros: Sequence[Macro] = (),
            functions: Function[..., Any] | Sequence[Function[..., Any]] = (),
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

    @classmethod
    def from_sql(cls, text: str, file: str = "<sql>", *, functions: Sequence[Function[..., Any]] = ()) -> "Declaration":
        """Return the tables, views and macros that a SQL text declares. Errors call the text ``file``.

        Views may read the tables of other declarations, so their queries are checked when all are planned together.

        Raises:
            PipelineError: a statement is invalid. The message has its line and column.
        """
        from fluvial.stream_apps.declare.sql.statements import (
            read_statements,  # loads DuckDB, which pipelines do without
        )

        if not isinstance(text, str) or (text.endswith(".sql") and len(text.split()) == 1):
            raise PipelineError(
                f"Declaration.from_sql needs statements, not {text!r:.80}", hint='use Path("views.sql").read_text()'
            )
        tables, views, macros = read_statements(text, file)
        return cls(tables=tables, views=views, macros=macros, functions=functions)
