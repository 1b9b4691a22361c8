"""Prints a query for people to copy. DuckDB's own text has parentheses around each operator, and casts for literals."""

import re

import duckdb

from fluvial.stream_apps.plan.views.syntax import Tree, parse_query, print_query

# Each simplification is checked by parsing the whole text.
_MAX_LENGTH = 4_000
_SIMPLIFICATIONS = {
    r"to_(\w+)s\(CAST\(trunc\(CAST\((\d+) AS \"?DOUBLE\"?\)\) AS \"?\w+\"?\)\)": r"INTERVAL \2 \1",
    r"CAST\(('[^']*') AS \"?(\w+)\"?\)": r"\2 \1",
    r"count_star\(\)": "count(*)",
    r'"(\w+)"': r"\1",
    r"  +": " ",
    r"\) ?SELECT ": ")\nSELECT ",
    r" (FROM|WHERE|GROUP BY|HAVING|QUALIFY|ORDER BY|UNION) (?![^()]*\))": r"\n\1 ",
}


def print_pretty(query: Tree) -> str:
    """Return readable SQL for a syntax tree. DuckDB parses it to the same query as the canonical text of `print_query`."""
    text = print_query(query)
    if len(text) > _MAX_LENGTH:
        return text
    for pattern, replacement in _SIMPLIFICATIONS.items():
        for match in reversed(list(re.finditer(pattern, text))):
            text = _choose(text, text[: match.start()] + match.expand(replacement) + text[match.end() :])
    for match in reversed(list(re.finditer(r"(?<!\w)\(", text))):
        text = _choose(text, _remove_parentheses(text, match.start()))
    return text


def _remove_parentheses(text: str, start: int) -> str:
    depth = 0
    for end in range(start, len(text)):
        depth += {"(": 1, ")": -1}.get(text[end], 0)
        if depth == 0:
            return text[:start] + text[start + 1 : end] + text[end + 1 :]
    return text


def _choose(text: str, simpler: str) -> str:
    """Return ``simpler`` if it parses to the same query as ``text``, and else ``text``."""
    try:
        return simpler if print_query(parse_query(simpler)) == print_query(parse_query(text)) else text
    except duckdb.Error:
        return text
