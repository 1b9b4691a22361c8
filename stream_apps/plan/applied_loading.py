"""Plans the applied declarations, together with the Python files of this machine. The functions block.

A function that these files lack, or have in another version, gets a stand-in with its name and types. So each view keeps its
deployed plan, and `Catalog.unavailable` names those that this process cannot compute.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fluvial.base.transport.connection import accepts_connections
from fluvial.errors import FluvialError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, needs_python, parse_sql
from fluvial.stream_apps.declare.sql.functions import MissingFunction
from fluvial.stream_apps.plan.applied import AppliedDeclarations, list_sql_sources, read_applied, read_applied_files
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import (
    Declared,
    list_own_declarations,
    list_python_names,
    list_sql_files,
    load_declaration,
    plan_declarations,
    read_files,
    read_sql_file,
)

log = logging.getLogger(__name__)


def load_applied_catalog(settings: Settings) -> Catalog:
    """Return the graph of what is deployed; see `read_applied_declarations`. Raises like `load_catalog`."""
    return plan_declarations(settings, read_applied_declarations(settings))


def read_applied_declarations(settings: Settings) -> Declared:
    """Return what is deployed, without planning it.

    The files stand in for it while nothing is stored, and while Kafka is down: readers of views only need Cassandra.
    """
    try:
        if not accepts_connections(settings.kafka):
            raise TransportError("Kafka does not answer")
        applied = read_applied(settings)
    except TransportError as error:
        if list_sql_files(settings):
            log.warning("using the files instead of the deployed declarations: %s", error.message)
        return read_files(settings)
    if applied is not None:
        return combine_with_files(settings, applied)
    has_files = bool(list_sql_files(settings))
    return read_files(settings) if has_files else read_legacy_declarations(settings)


def read_legacy_declarations(settings: Settings) -> Declared:
    """Return the SQL files that were only recorded for snapshots, if any, with the Python files of this machine."""
    return with_sql(
        read_files(settings, names=list_python_names(settings)), list_sql_sources(read_applied_files(settings))
    )


def read_proposed_declarations(settings: Settings) -> Declared:
    """Return what `fluvial apply` would deploy: the files. If they have nothing but functions, the deployed SQL stays."""
    declared = read_files(settings)
    if not declared.has_only_functions or not accepts_connections(settings.kafka):
        return declared
    applied = read_applied(settings)
    if applied is None:
        return with_sql(declared, list_sql_sources(read_applied_files(settings)))
    names = {function.name for one in declared.declarations for function in one.functions}
    stand_ins = [MissingFunction(outline) for outline in applied.functions if outline.name not in names]
    missing = [Declaration(functions=stand_ins)] if stand_ins else []
    return with_sql(replace(declared, declarations=(*declared.declarations, *missing)), applied.sql)


def load_proposed_catalog(settings: Settings) -> Catalog:
    """Return the graph of `read_proposed_declarations`. Raises like `load_catalog`."""
    return plan_declarations(settings, read_proposed_declarations(settings))


def with_sql(declared: Declared, sources: Sequence[SqlSource]) -> Declared:
    """Return some declarations and the statements of further texts."""
    is_only_sql = declared.is_only_sql or (bool(sources) and declared.has_only_functions)
    declarations = (*declared.declarations, *map(parse_sql, sources))
    return replace(declared, declarations=declarations, is_only_sql=is_only_sql)


def combine_with_files(settings: Settings, applied: AppliedDeclarations) -> Declared:
    """Return applied declarations with the Python files that the settings name, and note which files differ from them."""
    local: list[Declaration] = []
    unapplied_files = [path.name for path in list_sql_files(settings) if not _has_applied_text(applied, path)]
    for name in list_python_names(settings):
        try:
            local.append(load_declaration(name))
        except Exception:  # the user's code may raise anything
            if applied.needs_python:
                raise
            log.debug("cannot load %s", name, exc_info=True)
            unapplied_files.append(Path(name).name)
        else:
            unapplied_files += [] if is_applied(applied, local[-1]) else [Path(name).name]
    return replace(_combine(applied, local), unapplied_files=tuple(unapplied_files))


def adopt_applied(settings: Settings, catalog: Catalog, applied: AppliedDeclarations | None) -> Catalog:
    """Return a catalog with the SQL and the functions of some applied declarations; itself if it has these, or there are none.

    Python files are not executed again. Raises like `load_catalog`.
    """
    if applied is None:
        return catalog
    texts = sorted(one.sql.lines for one in catalog.declarations if one.sql)
    has_same_sql = texts == sorted(source.lines for source in applied.sql)
    if has_same_sql and {function.outline for function in catalog.functions} == set(applied.functions):
        return catalog.with_table_digests(applied.python_tables)
    return plan_declarations(settings, _combine(applied, list_own_declarations(catalog)))


def is_applied(applied: AppliedDeclarations, declaration: Declaration) -> bool:
    """Return whether the SQL and the functions of a declaration are among the applied ones."""
    has_sql = declaration.sql is None or any(source.lines == declaration.sql.lines for source in applied.sql)
    return has_sql and {function.outline for function in declaration.functions} <= set(applied.functions)


def _combine(applied: AppliedDeclarations, local: Sequence[Declaration]) -> Declared:
    present = {function.outline: function for one in local for function in one.functions}
    functions = [present.get(outline) or MissingFunction(outline) for outline in applied.functions]
    declarations = [replace(one, functions=()) for one in local if needs_python(one)]
    declarations += [Declaration(functions=functions)] if functions else []
    return with_sql(Declared(tuple(declarations), table_digests=applied.python_tables), applied.sql)


def _has_applied_text(applied: AppliedDeclarations, path: Path) -> bool:
    """A machine needs no SQL files, even if its settings name some."""
    try:
        return not path.exists() or read_sql_file(str(path)).lines in [source.lines for source in applied.sql]
    except FluvialError:
        return False
