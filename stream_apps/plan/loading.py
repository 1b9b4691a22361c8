"""Loads the SQL files and Python modules that the settings name, and plans them into a `Catalog`.

Loading has two halves: `read_files` parses or imports the files, and `plan_declarations` adds the shipped applications and runs
the planner. To load the declarations that a deployment has stored instead, use `applied_loading`.
"""

import codecs
import importlib
import importlib.util
import linecache
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType

from fluvial.errors import PipelineError, SettingsError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, add_functions, parse_sql
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.functions import list_functions
from fluvial.stream_apps.declare.sql.problems import Problems, find_location
from fluvial.stream_apps.declare.translating import check_lookup_pseudonyms, is_same_declaration
from fluvial.stream_apps.plan.deployed_subjects import DeployedSubjects, HasSubject
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.shipped_need import choose_shipped

_HINT = "`fluvial up FILE` or worker.declarations lists SQL files, and Python files or modules with functions or a DECLARATION"


@dataclass(frozen=True, slots=True)
class Declared:
    """Declarations before they are planned.

    Attributes:
        is_complete: whether they were read from a deployment, in which case ``worker.shipped`` adds nothing.
        unapplied_files: the local files that differ from the declarations of that deployment.
    """

    declarations: tuple[Declaration, ...] = ()
    is_complete: bool = False
    unapplied_files: tuple[str, ...] = ()

    @property
    def has_only_functions(self) -> bool:
        """Whether they declare no table, view or topic."""
        return all(replace(one, functions=()) == Declaration() and not one.sql for one in self.declarations)


def load_catalog(settings: Settings, given: Sequence[Declaration] = ()) -> Catalog:
    """Return the catalog of the shipped applications, the ``given`` declarations, and those in ``worker.declarations``.

    Each entry of that setting is a SQL file, or a Python module with functions or a `Declaration` named ``DECLARATION``. The
    schema registry is only asked which shipped applications are deployed.

    Raises:
        SettingsError: a module cannot be found or has no DECLARATION, its directory does not exist, or nothing is declared.
        PipelineError, SchemaError: a declaration is invalid.
    """
    return plan_declarations(settings, read_files(settings, given))


def load_undeployed_catalog(settings: Settings) -> Catalog:
    """Return the catalog of the files for servers on which nothing is deployed yet. It contacts no server."""
    return _build_catalog(settings, read_files(settings), lambda _: False)


def read_files(settings: Settings, given: Sequence[Declaration] = (), names: Sequence[str] | None = None) -> Declared:
    """Return the ``given`` declarations and those in files, without planning them.

    ``names`` lists the files and modules, and defaults to ``worker.declarations``. Raises like `load_catalog`.
    """
    names = list_names(settings) if names is None else names
    declarations = list(given)
    problems = Problems()
    for name in names:
        with problems.collect():
            loaded = load_declaration(name)
            if not any(is_same_declaration(loaded, other, name) for other in given):
                declarations.append(loaded)
            elif loaded.functions:  # the given declaration need not list those of its file
                declarations.append(Declaration(functions=loaded.functions))
    problems.raise_all()
    return Declared(tuple(declarations))


def plan_declarations(settings: Settings, declared: Declared) -> Catalog:
    """Return the catalog of some declarations and the shipped applications they need. Raises like `load_catalog`."""
    catalog = _build_catalog(settings, declared, DeployedSubjects(settings.registry).has_subject)
    return catalog.with_unapplied_files(declared.unapplied_files)


def list_python_files(settings: Settings) -> list[Path]:
    """Return the Python files among the loaded declarations."""
    return [Path(_locate_module(name) or name) for name in list_python_names(settings)]


def list_python_names(settings: Settings) -> list[str]:
    """Return the Python files and modules of ``worker.declarations``."""
    return [name for name in list_names(settings) if not _is_sql_file(name) and not _is_shipped(name)]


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
    check_lookup_pseudonyms(declared.declarations, settings.gateway.pseudonyms)
    shipped = [] if declared.is_complete else choose_shipped(settings, declared.declarations, has_subject)
    catalog = Catalog([*shipped, *declared.declarations], settings.kafka)
    if not catalog.views and not catalog.event_topics:
        if names := list_names(settings):
            raise SettingsError(f"nothing is declared in {', '.join(names)}", hint="add a table and a view")
        raise SettingsError("worker.shipped is false, and nothing else is declared", hint=_HINT)
    return catalog


def _is_shipped(name: str) -> bool:
    return name in APPLICATIONS and not _is_module(name)


def _is_sql_file(name: str) -> bool:
    return name.lower().endswith(".sql") and (Path(name).exists() or not _is_module(name))


def _is_python_path(name: str) -> bool:
    return name.endswith(".py") or "/" in name


def load_declaration(name: str) -> Declaration:
    """Return what one file or module declares. Raises like `load_catalog`."""
    if _is_sql_file(name):
        return parse_sql(read_sql_file(name))
    if _is_shipped(name):
        return load_shipped(name)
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
            hint="set it to the directory of the Avro files, e.g. schema_dir=Path(__file__).parent",
        )
    return add_functions(declaration, functions) if functions else declaration


def _is_module(name: str) -> bool:
    try:
        spec = importlib.util.find_spec(name)
        return spec is not None and spec.origin is not None  # any folder is found as a namespace package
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
