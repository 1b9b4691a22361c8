"""Checks that several passes of the planner need."""

from collections import Counter

from fluvial.base.formats.avro.fields import FieldKind, RecordSchema, field_kind, field_type
from fluvial.base.formats.avro.schema import times_per_second
from fluvial.errors import SchemaError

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
