"""Parses JSON as devices write it, which is more lenient than the standard.

Numbers may be NaN or infinite in any spelling of C, JavaScript or Python. A number keeps its text if a double would lose digits.
"""

import json
import re
from typing import Any

from fluvial.producers.convert.written_values import UnparsedEvent, parse_float

_NOT_FINITE = r"[-+]?(?:nan|inf(?:inity)?)\b"
_STARTS_NOT_FINITE = re.compile(_NOT_FINITE, re.IGNORECASE)
# The closing quote is optional. Otherwise the search in an unterminated string would start again at each escaped quote.
_TEXT_OR_NOT_FINITE = re.compile(rf'"(?>[^"\\]++|\\.)*+"?|({_NOT_FINITE})', re.IGNORECASE | re.DOTALL)
# `json.loads` would create a decoder for each call, which takes longer than parsing a small object.
_DECODER = json.JSONDecoder(parse_float=parse_float)


def decode_json(text: str, decoder: json.JSONDecoder = _DECODER) -> Any:
    """Return the value of a JSON text. If it has NaN or infinity in a spelling that Python rejects, respell these and retry.

    Raises:
        ValueError, RecursionError: it is not JSON.
    """
    try:
        return decoder.decode(text)
    except json.JSONDecodeError as error:
        if not _STARTS_NOT_FINITE.match(text, error.pos):
            raise
    return decoder.decode(_TEXT_OR_NOT_FINITE.sub(_spell_like_python, text))


def load_json(data: bytes, decoder: json.JSONDecoder = _DECODER) -> Any:
    """Return the value of JSON in UTF-8, UTF-16 or UTF-32."""
    return decode_json(data.decode(json.detect_encoding(data), "surrogatepass"), decoder)


def parse_event_json(data: bytes) -> Any:
    """Return the value of some bytes, or an `UnparsedEvent` that says why they are not JSON."""
    try:
        return load_json(data)
    except RecursionError:
        return UnparsedEvent("not JSON: nested too deep")
    except ValueError as error:
        return UnparsedEvent(f"not JSON: {error}")


def parse_json_lines(body: bytes) -> list[Any]:
    """Return `parse_event_json` of each line that is not blank."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return [parse_event_json(line) for line in body.split(b"\n") if line.strip()]
    values: list[Any] = []
    for line in text.split("\n"):
        bare = line.strip(" \t\r")
        try:
            value, end = _DECODER.raw_decode(bare)
        except ValueError, RecursionError:
            end = -1
        if end == len(bare):
            values.append(value)
        elif (unusual_line := line.encode()).strip():
            values.append(parse_event_json(unusual_line))
    return values


def _spell_like_python(token: re.Match[str]) -> str:
    return token[0] if token[1] is None else json.dumps(float(token[1]))
