"""Load the files that the settings name, and plan declarations. For those of the deployment, see `applied_loading`."""

import codecs
import importlib
import importlib.util
import linecache
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from types import ModuleType

from fluvial.errors import PipelineError, SettingsError
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, add_functions, needs_python, parse_sql
from fluvial.stream_apps.declare.opaque import Pipeline
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.functions import list_functions
from fluvial.stream_apps.declare.sql.problems import Problems, find_location
from fluvial.stream_apps.declare.topics import REPARTITION_SUFFIX
from fluvial.stream_apps.plan.deployed_subjects import DeployedSubjects, HasSubject
from fluvial.stream_apps.plan.drafts import Late
from fluvial.stream_apps.plan.engine import PlanFacet
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.shipped_need import needs_shipped

_HINT = "`fluvial up FILE` or worker.declarations lists SQL files, and Python files or modules with functions or a DECLARATION"


@dataclass(frozen=True, slots=True)
class Declared:
    """Declarations before they are planned, without the shipped ones.

    Attributes:
        is_only_sql: whether they are SQL files and their functions, which do without the shipped pipelines by default.
        table_digests, unapplied_files: see `Catalog`.
    """

    declarations: tuple[Declaration, ...] = ()
    is_only_sql: bool = False
    table_digests: Mapping[str, str] = field(default_factory=dict)
    unapplied_files: tuple[str, ...] = ()

    @property
    def has_only_functions(self) -> bool:
        """Whether they have no SQL and no pipelines."""
        return not any(one.sql or needs_python(one) for one in self.declarations)


def load_catalog(settings: Settings, given: Sequence[Declaration] = ()) -> Catalog:
    """Return the graph of the shipped pipelines, the ``given`` ones, and those of the modules in ``worker.declarations``.

    Each of these is a SQL file, or defines functions or a `Declaration` named ``DECLARATION``. The registry is only
    contacted for `needs_shipped`, and if pipelines disagree on the record key of a topic.

    Raises:
        SettingsError: a module cannot be found or has no DECLARATION, its directory does not exist, or nothing is declared.
        PipelineError, SchemaError: a declaration is invalid.
    """
    return plan_declarations(settings, read_files(settings, given))


def load_undeployed_catalog(settings: Settings) -> Catalog:
    """Like `load_catalog` for servers that have nothing yet, so without contacting any."""
    return _build_catalog(settings, read_files(settings), lambda _: False)


def read_files(settings: Settings, given: Sequence[Declaration] = (), names: Sequence[str] | None = None) -> Declared:
    """Do the first half of `load_catalog`, perhaps for only some of its files."""
    names = list_names(settings) if names is None else names
    declarations = list(given)
    problems = Problems()
    for name in names:
        with problems.collect():
            loaded = load_declaration(name)
            if not _is_given(loaded, name, given):
                declarations.append(loaded)
            elif loaded.functions:  # the given declaration need not list those of its file
                declarations.append(Declaration(functions=loaded.functions))
    problems.raise_all()
    is_only_sql = bool(names) and not given and all(map(_is_for_sql, names, declarations, strict=False))
    return Declared(tuple(declarations), is_only_sql)


def plan_declarations(settings: Settings, declared: Declared) -> Catalog:
    """Do the second half of `load_catalog`."""
    catalog = _build_catalog(settings, declared, DeployedSubjects(settings.registry).has_subject)
    return catalog.with_table_digests(declared.table_digests).with_unapplied_files(declared.unapplied_files)


def list_python_files(settings: Settings) -> list[Path]:
    """Return the Python files among the loaded declarations."""
    return [Path(_locate_module(name) or name) for name in list_python_names(settings)]


def list_python_names(settings: Settings) -> list[str]:
    """Return the Python files and modules of ``worker.declarations``."""
    return [name for name in list_names(settings) if not _is_sql_file(name)]


def _locate_module(name: str) -> str | None:
    """Return the file of a module, also if its import has failed."""
    if name in sys.modules or _is_python_path(name):
        return getattr(sys.modules.get(name), "__file__", None)
    spec = importlib.util.find_spec(name) if _is_module(name) else None
    return spec.origin if spec else None


def forget_python_file(path: Path) -> None:
    """Let the next load execute the present text of a file. Python's own cache misses an edit within the same second."""
    if path.suffix != ".py":
        return
    with suppress(OSError):
        Path(importlib.util.cache_from_source(str(path))).unlink()
    for name, module in list(sys.modules.items()):
        if (spec := getattr(module, "__spec__", None)) and spec.origin == str(path):
            del sys.modules[name]
    importlib.invalidate_caches()


def list_sql_files(settings: Settings) -> list[Path]:
    """Return the SQL files among the declarations."""
    return [Path(name) for name in list_names(settings) if _is_sql_file(name)]


def list_names(settings: Settings) -> list[str]:
    """Return the files and modules of ``worker.declarations``."""
    return [name.strip() for name in settings.worker.declarations.split(",") if name.strip()]


def _build_catalog(settings: Settings, declared: Declared, has_subject: HasSubject) -> Catalog:
    if settings.sink.raw_readings and not settings.worker.shipped:
        raise SettingsError(
            "sink.raw_readings writes a shipped table, but worker.shipped is false", hint="change one of them"
        )
    declarations = declared.declarations
    has_shipped = bool(settings.worker.shipped)
    if settings.worker.shipped == "auto" and declared.is_only_sql:
        has_shipped = needs_shipped(settings, declarations, has_subject)
    late: Late = "declared" if settings.worker.repair else "drop"
    shipped = PlanFacet.load().find_shipped() if has_shipped else None
    if shipped and not declarations:
        return _plan_shipped(shipped, settings.kafka, settings.sink.retention_days, late)
    catalog = Catalog(
        [shipped, *declarations] if shipped else declarations,
        settings.kafka,
        settings.sink.retention_days,
        partial(_is_deployed, settings, has_subject),
        late=late,
    )
    if not catalog.engine.pipelines and not catalog.views and not catalog.event_topics:
        if names := list_names(settings):
            raise SettingsError(f"nothing is declared in {', '.join(names)}", hint="add a table and a view")
        raise SettingsError("worker.shipped is false, and no other pipeline is declared", hint=_HINT)
    return catalog


@lru_cache(maxsize=16)
def _plan_shipped(shipped: Declaration, kafka: KafkaSettings, retention_days: int, late: Late) -> Catalog:
    """The shipped pipelines agree on their record keys, so their plan does not depend on what is deployed."""
    return Catalog([shipped], kafka, retention_days, late=late)


def list_own_declarations(catalog: Catalog) -> list[Declaration]:
    """Return those of a catalog without the shipped one."""
    shipped = PlanFacet.load().find_shipped() if catalog.engine.pipelines else None
    return [one for one in catalog.declarations if one is not shipped]


def try_user_code(catalog: Catalog) -> None:
    """Run the functions and aggregate classes of users' pipelines on generated events, as a worker does at its start.

    Raises:
        PipelineError: one of them fails, or cannot be compiled.
    """
    catalog.load_facet(PlanFacet).try_user_code(catalog)


def _is_given(loaded: Declaration, name: str, given: Sequence[Declaration]) -> bool:
    """Return whether the program has itself imported the declaration of the module ``name``.

    Raises:
        PipelineError: it has given a different one with a pipeline of the same name.
    """
    for declaration in given:
        if _is_same(loaded, declaration):
            return True
        if shared := {p.name for p in loaded.pipelines} & {p.name for p in declaration.pipelines}:
            raise PipelineError(
                f"two pipelines are named {min(shared)}: one in the given declaration, and one in {name}",
                hint=f"give the DECLARATION of {name} unchanged, or remove that module from worker.declarations",
            )
    return False


def _is_same(one: Declaration, other: Declaration) -> bool:
    # A file that is loaded twice has other objects for its functions and classes, so only their digests are equal.
    return (
        (one.alerts, one.lookups, one.schemas) == (other.alerts, other.lookups, other.schemas)
        and (one.tables, one.views, one.macros) == (other.tables, other.views, other.macros)
        and (one.pipelines == other.pipelines == () or PlanFacet.load().have_same_pipelines(one, other))
    )


def _is_deployed(settings: Settings, has_subject: HasSubject, pipeline: Pipeline) -> bool | None:
    """Tell from the registry's subjects whether a pipeline was deployed without a repartition.

    `fluvial init` registers the schema of a repartition before that of the rows, so the answer never changes.
    """
    rows = settings.kafka.topic(pipeline.result_topic)
    has_rows = has_subject(f"{rows}-value")
    if not has_rows:
        return has_rows
    has_repartition = has_subject(f"{rows}{REPARTITION_SUFFIX}-value")
    return None if has_repartition is None else not has_repartition


def _is_sql_file(name: str) -> bool:
    return name.lower().endswith(".sql") and (Path(name).exists() or not _is_module(name))


def _is_python_path(name: str) -> bool:
    return name.endswith(".py") or "/" in name


def _is_for_sql(name: str, declaration: Declaration) -> bool:
    """Return whether a file has SQL, or nothing but functions for it."""
    return _is_sql_file(name) or (bool(declaration.functions) and not declaration.sql and not needs_python(declaration))


def load_declaration(name: str) -> Declaration:
    """Return what one file or module declares. Raises like `load_catalog`."""
    if _is_sql_file(name):
        return parse_sql(read_sql_file(name))
    linecache.checkcache()  # digests come from these lines, which would be those of an earlier load
    try:
        module = _import_file(name) if _is_python_path(name) else importlib.import_module(name)
    except ModuleNotFoundError as e:
        raise SettingsError(f"declarations module {name}: {e}", hint=_HINT) from None
    except PipelineError as e:
        place = _place_of(e, name)
        location = find_location(e)
        names_place = location is not None and place in (location.file, f"{location.file}:{location.line}")
        raise PipelineError(e.message if names_place else f"{place}: {e.message}", hint=e.hint) from None
    except (AttributeError, ImportError, NameError, SyntaxError, TypeError, ValueError) as e:
        raise PipelineError(f"{_place_of(e, name)}: {type(e).__name__}: {e}", hint="correct the declaration") from e
    declaration = getattr(module, "DECLARATION", None)
    functions = list_functions(vars(module))
    if declaration is None and functions:
        return Declaration(functions=functions)
    if not isinstance(declaration, Declaration):
        raise SettingsError(f"{name} has no DECLARATION and no @fluvial.function", hint=_HINT)
    if not declaration.schema_dir.is_dir():
        raise SettingsError(
            f"{name}: schema_dir {declaration.schema_dir} is not a local directory",
            hint="set it to the directory of the Avro and CQL files, e.g. schema_dir=Path(__file__).parent",
        )
    return add_functions(declaration, functions) if functions else declaration


def _is_module(name: str) -> bool:
    try:
        return importlib.util.find_spec(name) is not None
    except ImportError, ValueError:
        return False


def read_sql_file(name: str) -> SqlSource:
    """Return the text of a file. Raises like `load_catalog`."""
    try:
        return SqlSource(name, decode_sql(Path(name).read_bytes(), name), is_file=True)
    except OSError as error:
        raise SettingsError(f"cannot read declarations file {name}: {error.strerror}", hint=_HINT) from None


def decode_sql(content: bytes, name: str) -> str:
    """Return the text of a file in UTF-8 or UTF-16, or raise a `PipelineError`."""
    encoding = "utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8"
    try:
        return content.decode(encoding)
    except UnicodeDecodeError as error:
        location = Location(name).after(content[: error.start].decode(encoding))
        location.refuse(f"this character is not {encoding.upper()}", "save the file as UTF-8")


def _import_file(name: str) -> ModuleType:
    path = Path(name)
    spec = importlib.util.spec_from_file_location(f"fluvial_declared_{path.stem}", path)
    if not path.exists():
        raise SettingsError(f"declarations file {name} does not exist", hint=_HINT)
    if spec is None or spec.loader is None:
        raise SettingsError(f"{name} is not a Python file", hint=_HINT)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _place_of(error: Exception, name: str) -> str:
    """Return the file and line of the declaration that has raised an error."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else name
