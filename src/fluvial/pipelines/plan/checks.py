"""Checks that several passes for pipelines need."""

from fluvial.base.formats.avro.fields import RecordSchema
from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.plan.checks import KEYS, check_kind, find_repeated


def check_rekey(rekey: PlannedRekey, copy_schema: RecordSchema) -> None:
    """Check the key and the fields of copies.

    Raises:
        SchemaError: a key field is missing or has the wrong type, or two fields have the same name.
    """
    for name in rekey.key:
        check_kind(copy_schema, name, KEYS, rekey.topic, "key fields are strings or integers")
    if repeated := find_repeated([field["name"] for field in copy_schema["fields"]]):
        raise SchemaError(f"{rekey.topic}: its records would have two fields {repeated}", hint="rename the field")


def check_readable(source: PlannedPipeline, reader: str) -> None:
    """Check that a pipeline has final rows for another pipeline or an alert rule. ``reader`` names that one.

    Raises:
        PipelineError: it has none.
    """
    if not source.window.becomes_final:
        raise PipelineError(
            f"{reader} reads final rows, but those of {source.name} never are: its window is Latest()",
            hint="read a pipeline with another window, such as Tumbling(timedelta(minutes=1)); to aggregate the "
            f"current rows, use GROUP BY over {source.name} in `fluvial sql`",
        )
