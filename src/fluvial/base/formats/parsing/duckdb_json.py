"""Reads the JSON in which DuckDB serializes syntax trees and plans."""

import json
import re
from typing import Any

_TEXT_OR_NOT_FINITE = re.compile(r'("(?:[^"\\]|\\.)*")|-?(?:nan|inf(?:inity)?)', re.I)


def parse_duckdb_json(text: str) -> Any:
    """Return the value of a text. DuckDB writes constants that JSON lacks as nan and inf; they all become NaN."""
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return json.loads(_TEXT_OR_NOT_FINITE.sub(lambda match: match[1] or "NaN", text))
