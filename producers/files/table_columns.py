"""Matches the columns of imported files with the columns of a SQL table, and finds the currency signs of their numbers."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.producers.files.column_names import new_field_name
from fluvial.producers.files.source_files import SourceFile

SYMBOLS = frozenset("$€£¥₹%")


def match_columns(names: Iterable[str], sources: Sequence[SourceFile]) -> dict[str, str]:
    """Return the path for each name that only one path resembles: ``Power (kW)`` for power_kw, ``a.b`` for a_b."""
    paths_by_name: dict[str, set[str]] = defaultdict(set)
    for source in sources:
        for path in source.available():
            paths_by_name[new_field_name(path, ()).lower()].add(path)
    # That is the name of every path without Latin letters and digits.
    paths_by_name.pop(new_field_name("", ()), None)
    return {name: min(paths) for name in names if len(paths := paths_by_name[name.lower()]) == 1}


def find_symbols(source: SourceFile) -> dict[str, str]:
    """Return the currency or percent sign of each column in whose first rows all numbers have the same one."""
    symbols = {}
    for path, texts in source.leaves("").texts.items():
        spellings = {"".join(SYMBOLS.intersection(text)) for text in texts if any(map(str.isdigit, text))}
        if len(spellings) == 1 and spellings <= SYMBOLS:
            symbols[path] = spellings.pop()
    return symbols


def remove_symbol(texts: pa.Array, symbol: str) -> pa.Array:
    """Return -5 for -$5, and 5 for 5 €. Any other symbol stays, so that its number is rejected."""
    spaces = "[ \u00a0\u202f]*"
    return pc.replace_substring_regex(texts, rf"^([-+−(]?)[{symbol}]{spaces}|{spaces}[{symbol}](\)?)$", r"\1\2")
