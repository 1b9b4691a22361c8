"""Builds a `Catalog` from the declarations that `fluvial apply` has stored, and the Python files of this machine.

The declarations that the next `fluvial apply` would store are called "proposed". The functions here block, because they read
Kafka or files.

The applied declarations name Python functions, whose code must come from local files. A function that the files lack, or have in
another version, is replaced by a `MissingFunction` with its name and types. So each view keeps its deployed plan, and
`Catalog.unavailable` names the views that this process cannot compute.

To "translate" declarations means to turn their Python pipelines into SQL. "Generated" SQL is written by the upgrade that converts
the pipelines of an earlier release, and is in no file of the user.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fluvial.base.transport.connection import accepts_connections
from fluvial.errors import FluvialError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, parse_sql
from fluvial.stream_apps.declare.sql.functions import MissingFunction
from fluvial.stream_apps.declare.translating import translate_declarations
from fluvial.stream_apps.plan.applied import (
    AppliedDeclarations,
    describe_topics,
    list_sql_sources,
    list_topics,
    read_applied,
    read_applied_files,
)
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import (
    Declared,
    list_python_names,
    list_sql_files,
    load_declaration,
    plan_declarations,
    read_files,
    read_sql_file,
)
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE
from fluvial.stream_apps.plan.upgrade.conversion_record import list_generated_sources

log = logging.getLogger(__name__)


def load_applied_catalog(settings: Settings) -> Catalog:
    """Return the catalog of the applied declarations. Raises `SettingsError`, `PipelineError` or `SchemaError`."""
    return plan_declarations(settings, read_applied_declarations(settings))


def read_applied_declarations(settings: Settings) -> Declared:
    """Return what is deployed, without planning it.

    The local files are used instead while nothing is stored, and while Kafka is down: readers of views only need Cassandra.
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
    from_python = Declaration(topics=applied.topics, schemas=applied.schemas, functions=stand_ins)
    # The settings choose the shipped applications again, so that they follow the installed release.
    sources = [source for source in applied.sql if source.origin != "shipped"]
    return with_sql(replace(declared, declarations=(*declared.declarations, from_python)), sources)


def load_proposed_catalog(settings: Settings) -> Catalog:
    """Return the catalog that `fluvial apply` would deploy, with any generated SQL. Raises like `load_catalog`."""
    declared = read_proposed_declarations(settings)
    if accepts_connections(settings.kafka):
        applied = read_applied(settings)
        declared = with_generated_sql(declared, list_generated_sources(settings, applied.sql if applied else ()))
    return plan_declarations(settings, declared)


def with_generated_sql(declared: Declared, sources: Sequence[SqlSource]) -> Declared:
    """Return some declarations with the SQL that an upgrade has generated, in the place of any earlier version of it."""
    own = tuple(one for one in declared.declarations if not (sources and one.sql and one.sql.file == GENERATED_FILE))
    return with_sql(replace(declared, declarations=own), sources)


def with_sql(declared: Declared, sources: Sequence[SqlSource]) -> Declared:
    """Return the declarations together with those that are parsed from further SQL texts."""
    return replace(declared, declarations=(*declared.declarations, *map(parse_sql, sources)))


def combine_with_files(settings: Settings, applied: AppliedDeclarations) -> Declared:
    """Return applied declarations with the Python files that the settings name, and note which files differ from them."""
    local: dict[str, Declaration] = {}
    unapplied_files = [path.name for path in list_sql_files(settings) if not _has_applied_text(applied, path)]
    for name in list_python_names(settings):
        try:
            local[name] = load_declaration(name)
        except Exception:  # the user's code may raise anything
            log.debug("cannot load %s", name, exc_info=True)
            unapplied_files.append(Path(name).name)
    translated = _translate_files(applied, list(local.values()))
    is_translation_applied = translated is not None and all(is_applied(applied, one) for one in translated)
    unapplied_files += [
        Path(name).name
        for name, declaration in local.items()
        if not is_applied(applied, declaration) or (declaration.needs_translation and not is_translation_applied)
    ]
    combined = _combine(applied, [*local.values(), *(translated or ())])
    return replace(combined, unapplied_files=tuple(unapplied_files))


def _translate_files(applied: AppliedDeclarations, local: Sequence[Declaration]) -> list[Declaration] | None:
    """Return what the translation adds to some declarations, which includes functions; None if it fails."""
    if not any(declaration.needs_translation for declaration in local):
        return []
    deployed = [parse_sql(source) for source in applied.sql if source.origin != "translated"]
    given = [*deployed, *(replace(one, tables=(), views=(), macros=()) for one in local)]
    try:
        return translate_declarations(given)[0][len(given) :]
    except FluvialError:
        log.debug("cannot translate the Python files", exc_info=True)
        return None


def adopt_applied(settings: Settings, catalog: Catalog, applied: AppliedDeclarations | None) -> Catalog:
    """Return a catalog of the applied declarations, with the Python functions that ``catalog`` has loaded.

    The result is ``catalog`` itself if that already matches, or if ``applied`` is None. Python files are not executed again.
    Raises like `load_catalog`.
    """
    if applied is None:
        return catalog
    texts = sorted(one.sql.lines for one in catalog.declarations if one.sql)
    has_same_sql = texts == sorted(source.lines for source in applied.sql)
    has_same_topics = describe_topics(*list_topics(catalog)) == describe_topics(applied.topics, applied.schemas)
    if (
        has_same_sql
        and has_same_topics
        and {function.outline for function in catalog.functions} == set(applied.functions)
    ):
        return catalog
    return plan_declarations(settings, _combine(applied, catalog.declarations))


def is_applied(applied: AppliedDeclarations, declaration: Declaration) -> bool:
    """Return whether the SQL, the topics and the functions of a declaration are among the applied ones."""
    has_sql = declaration.sql is None or any(source.lines == declaration.sql.lines for source in applied.sql)
    topics = describe_topics(declaration.topics, declaration.schemas if declaration.topics else ())
    has_functions = {function.outline for function in declaration.functions} <= set(applied.functions)
    return has_sql and has_functions and topics <= describe_topics(applied.topics, applied.schemas)


def _combine(applied: AppliedDeclarations, local: Sequence[Declaration]) -> Declared:
    present = {function.outline: function for one in local for function in one.functions}
    functions = [present.get(outline) or MissingFunction(outline) for outline in applied.functions]
    python = Declaration(topics=applied.topics, schemas=applied.schemas, functions=functions)
    return with_sql(Declared((python,), is_complete=True), applied.sql)


def _has_applied_text(applied: AppliedDeclarations, path: Path) -> bool:
    """Return whether a SQL file is applied or absent. A machine needs no SQL files, even if its settings name some."""
    try:
        return not path.exists() or read_sql_file(str(path)).lines in [source.lines for source in applied.sql]
    except FluvialError:
        return False
