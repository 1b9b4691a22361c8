"""What the planner must know of the declarations that Python has beside SQL: how to turn them into SQL."""

from collections.abc import Iterator, Sequence

from fluvial.errors import SettingsError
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
