"""Unwraps the values of imported JSON in which each one is inside an object that names its type.

MongoDB writes ``{"$numberInt": "22"}``, DynamoDB ``{"N": "22"}``, Firestore ``{"integerValue": "22"}``, and Avro's JSON
encoding ``{"int": 22}``.
"""

import re
from typing import Any

from fluvial.producers.convert.written_values import parse_float

_NUMBERS = frozenset(
    {"$numberInt", "$numberLong", "$numberDouble", "$numberDecimal", "N", "integerValue", "doubleValue"}
    | {"int", "long", "float", "double"}
)
_TEXTS = frozenset({"$oid", "$uuid", "S", "stringValue", "timestampValue", "string"})
_NULLS = frozenset({"NULL", "nullValue"})
# The type of the wrapped value. With another one, the key is an ordinary name: {"N": 3} can be the wind from the north.
_WRAPPED_TYPES: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(_NUMBERS, (str, int, float)),
    **dict.fromkeys(_TEXTS | {"N"}, str),
    **dict.fromkeys(("BOOL", "booleanValue", "boolean"), bool),
    **dict.fromkeys(("L", "SS", "NS"), list),
    **dict.fromkeys(("M", "mapValue", "arrayValue"), dict),
    **dict.fromkeys(_NULLS, (bool, type(None))),
    "$date": (str, int),
}
TYPED_VALUE = re.compile(
    rb'[:\[]\s*\{\s*"(?:%s)"\s*:\s*(?:"[^"]*"|[-+.\w]+)\s*\}'
    % "|".join(map(re.escape, sorted(_NUMBERS | _TEXTS | {"$date"}))).encode()
)


def plain_value(wrapper: dict[str, Any]) -> Any:
    """Return the value in an object that only names its type, or else the object."""
    if len(wrapper) != 1:
        return wrapper
    ((name, value),) = wrapper.items()
    fits = isinstance(value, _WRAPPED_TYPES.get(name, ()))
    if not fits:
        return wrapper
    if name in _NULLS:
        return None
    if name == "mapValue":
        return value.get("fields", {})
    if name == "arrayValue":
        return value.get("values", [])
    if name in _NUMBERS and isinstance(value, str):
        try:
            return int(value) if value.lstrip("-").isdecimal() else parse_float(value)
        except ValueError:
            return value
    return value


def without_type_names(path: str) -> str:
    """Return a path such as ``ts.$date`` without the names of types, which are not in the records."""
    first, *others = path.split(".")
    return ".".join([first, *(step for step in others if step not in _WRAPPED_TYPES)])
