"""What the loading and planning of declarations need for pipelines.

`translate_declarations` turns them into SQL, and only imports the translation if there are any. `is_same_declaration` recognizes
a module that is both imported by a program and loaded as a file. `check_lookup_pseudonyms` checks that a lookup (a table of
master data) has pseudonyms in its key if the events that join it do.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from types import FunctionType

from fluvial.errors import PipelineError, SettingsError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.pipelines.joins import Join
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline


def translate_declarations(declarations: Sequence[Declaration]) -> tuple[list[Declaration], dict[str, tuple[str, ...]]]:
    """Return declarations that have only SQL, functions and topics, and warnings by the name of a view.

    Raises:
        PipelineError, SchemaError: they contradict each other, or do not match their Avro schemas.
    """
    if not any(declaration.needs_translation for declaration in declarations):
        return list(declarations), {}
    from fluvial.stream_apps.declare.pipelines.translation.declarations import translate  # loads DuckDB and Arrow

    return translate(declarations)


def is_same_declaration(loaded: Declaration, given: Declaration, module: str) -> bool:
    """Return whether a program has ``given`` the same declaration that was ``loaded`` from ``module``.

    Their lists of functions may differ.

    Raises:
        PipelineError: they differ, but have a pipeline of the same name.
    """
    loaded, given = (replace(declaration, functions=()) for declaration in (loaded, given))
    shared_names = {one.name for one in loaded.pipelines} & {one.name for one in given.pipelines}
    if shared_names and _describe(loaded) != _describe(given):
        raise PipelineError(
            f"two pipelines are named {min(shared_names)}: one in the given declaration, and one in {module}",
            hint=f"give the DECLARATION of {module} unchanged, or remove that module from worker.declarations",
        )
    return bool(shared_names) or loaded == given


def _describe(value: object) -> object:
    """Return a comparable form of a declaration, with functions by their code and classes by their names.

    A file that is loaded twice has different objects for both.
    """
    from fluvial.stream_apps.declare.function_descriptions import FunctionDescriber  # loads NumPy

    if isinstance(value, FunctionType):
        return FunctionDescriber().describe(value)
    if is_dataclass(value):
        return type(value).__name__, [_describe(getattr(value, field.name)) for field in fields(value) if field.compare]
    if isinstance(value, Mapping):
        return _describe(list(value.items()))
    if isinstance(value, list | tuple):
        return list(map(_describe, value))
    return value.resolve() if isinstance(value, Path) else value


def check_lookup_pseudonyms(declarations: Sequence[Declaration], pseudonyms: str) -> None:
    """Check the setting ``gateway.pseudonyms`` against the lookups that pipelines join.

    Raises:
        SettingsError: a lookup would store the real ids of a field with pseudonyms, and so match nothing.
    """
    listed = {entry.strip() for entry in pseudonyms.split(",")}
    for pipeline in (
        one for declaration in declarations for last in declaration.pipelines for one in _list_chain(last)
    ):
        source = [*_list_chain(pipeline)][-1].source
        topic = source.left if isinstance(source, Join) else source
        for lookup in pipeline.join:
            field = f"{topic if isinstance(topic, str) else topic.name}:{lookup.event_field}"
            if field in listed and (key := f"{lookup.name}:{lookup.key}") not in listed:
                raise SettingsError(
                    f"lookup {lookup.name} is joined on {field}, which has pseudonyms",
                    hint=f"add {key} to gateway.pseudonyms",
                )


def _list_chain(pipeline: Pipeline) -> Iterator[Pipeline]:
    yield pipeline
    if isinstance(pipeline.source, Pipeline):
        yield from _list_chain(pipeline.source)
