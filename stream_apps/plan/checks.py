"""Checks that several passes of the planner need."""

from collections import Counter

from fluvial.base.formats.avro.fields import FieldKind, RecordSchema, field_kind, field_type
from fluvial.base.formats.avro.schema import times_per_second
from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey

KEYS: tuple[FieldKind, ...] = ("text", "integer")
NUMBERS: tuple[FieldKind, ...] = ("number", "integer", "boolean", "time")
SCALARS: tuple[FieldKind, ...] = ("text", *NUMBERS)
_ARTICLES = {
    "text": "a string",
    "integer": "an integer",
    "number": "a floating-point number",
    "boolean": "a boolean",
    "time": "a time",
    "list": "a list",
    "other": "of an unsupported type",
}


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


def check_time(schema: RecordSchema, name: str, where: str) -> None:
    """Raise a `SchemaError` unless a field is a time in milliseconds."""
    avro_type = field_type(schema, name, where)
    check_kind(schema, name, ("time", "integer"), where, "the event time is a timestamp-millis")
    is_other_unit = field_kind(avro_type) == "time" and not avro_type["logicalType"].endswith("timestamp-millis")
    if is_other_unit or times_per_second(schema).get(name, ((), 1_000))[1] != 1_000:
        raise SchemaError(
            f"{where}: field {name} is not in milliseconds",
            hint="declare timestamp-millis; records that were written with another unit are converted",
        )


def check_kind(schema: RecordSchema, name: str, kinds: tuple[FieldKind, ...], where: str, hint: str) -> None:
    """Raise a `SchemaError` unless a field is of one of these kinds."""
    kind = field_kind(field_type(schema, name, where))
    if kind not in kinds:
        raise SchemaError(f"{where}: field {name} is {_ARTICLES[kind]}", hint=hint)


def find_repeated(names: list[str]) -> str:
    """Return a name that occurs twice; "" if there is none."""
    return next((name for name, count in Counter(names).items() if count > 1), "")
