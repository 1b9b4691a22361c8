"""Rewrites the text of a registered Protobuf schema, so that `protobuf_schemas` can compile it with ``protoc``. Pure.

Registries have more lenient parsers. Kafka Connect uses custom options without importing them, and a schema that a serializer has
registered spells out the entry type of each map with ``option map_entry = true``, which protoc reserves for itself.
"""

import re
from collections.abc import Sequence

# A message option without any effect on decoding. It stands in for ``map_entry`` during compilation.
MAP_ENTRY_MARK = "no_standard_descriptor_accessor"

_TOKEN = re.compile(r"""//[^\n]*|/\*.*?(?:\*/|\Z)|"(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?|\w+|\S""", re.DOTALL)
_NESTING = {"{": 1, "[": 1, "}": -1, "]": -1}


def rewrite_for_protoc(schema: str) -> str:
    """Return a schema without custom options, and with `MAP_ENTRY_MARK` for ``map_entry``. Line numbers stay the same.

    ``int32 n = 1 [(confluent.field_meta) = {tags: ["a"]}, default = 7];`` becomes ``int32 n = 1 [default = 7];``.
    """
    matches = [match for match in _TOKEN.finditer(schema) if not match[0].startswith(("//", "/*"))]
    tokens = [match[0] for match in matches]
    replacements: dict[int, str] = {}
    at = 0
    while at < len(tokens):
        end = at
        starts_statement = at == 0 or tokens[at - 1] in ("{", "}", ";")
        if tokens[at] == "[":
            end = _find_delimiter(tokens, at + 1, ("]",))
            replacements |= dict.fromkeys(_find_custom_options(tokens, at, end), "")
        elif starts_statement and tokens[at : at + 2] == ["option", "map_entry"]:
            replacements[at + 1] = MAP_ENTRY_MARK
        elif starts_statement and tokens[at : at + 2] in (["option", "("], ["option", MAP_ENTRY_MARK]):
            end = _find_delimiter(tokens, at, (";",))
            replacements |= dict.fromkeys(range(at, end + 1), "")
        at = end + 1
    by_start = {matches[index].start(): text + "\n" * tokens[index].count("\n") for index, text in replacements.items()}
    return _TOKEN.sub(lambda match: by_start.get(match.start(), match[0]), schema)


def _find_custom_options(tokens: Sequence[str], opening: int, closing: int) -> list[int]:
    """Return the indexes of the tokens to remove from the options between two square brackets."""
    standard: set[int] = set()
    start = opening + 1
    while start < closing:
        end = _find_delimiter(tokens, start, (",", "]"))
        if tokens[start] != "(":
            separator = start - 1 if standard else opening
            standard |= {separator, *range(start, end), closing}
        start = end + 1
    return [index for index in range(opening, closing + 1) if index not in standard]


def _find_delimiter(tokens: Sequence[str], start: int, delimiters: Sequence[str]) -> int:
    """Return the index of the next delimiter outside of brackets, or that of the last token."""
    depth = 0
    for index in range(start, len(tokens)):
        if depth == 0 and tokens[index] in delimiters:
            return index
        depth += _NESTING.get(tokens[index], 0)
    return len(tokens) - 1
