"""Applies --decimal to the numbers that lists, structs and maps have as texts."""

from typing import Any

from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.producers.convert.values import NOT_A_NUMBER, DecimalSeparator, plain_number_texts
from fluvial.producers.event_topics import sql_field


def with_plain_members(value: Any, sql_type: SqlType, decimal: DecimalSeparator) -> Any:
    """Return a value of JSON whose numeric members have a decimal point. Texts in another notation stay."""
    members = dict(sql_type.members)
    if isinstance(value, list) and sql_type.carrier == "array":
        return [with_plain_members(item, sql_type.item, decimal) for item in value]
    if isinstance(value, dict):
        types = {name: members.get(name) or members.get("") for name in value}
        return value | {name: with_plain_members(value[name], kind, decimal) for name, kind in types.items() if kind}
    if isinstance(value, str) and sql_field("", sql_type).is_number:
        [plain] = plain_number_texts([value.encode(errors="replace").decode()], (), decimal)
        return value if plain == NOT_A_NUMBER else plain
    return value
