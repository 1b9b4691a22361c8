"""Parses lists that a file has as the text of one cell, for the list columns of an import.

Python writes ``['a', 'b']``, JSON ``["a", "b"]`` and PostgreSQL ``{a,b}``. A column of tags may also have just ``a, b``.
"""

import ast
import csv
import json
import re
import warnings
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.producers.convert.values import scalar_text

# The key with the name in objects such as {"text": "rain", "indices": [10, 15]}.
_NAME_KEYS = ("text", "tag", "name")
_QUOTED_ITEM = re.compile("'[^']*'|\"[^\"]*\"")
_ARRAY_ITEM = re.compile(r'"(?:[^"\\]|\\.)*"|[^\s"\\,{}]+')
_ARRAY = re.compile(rf"\{{(?:(?:{_ARRAY_ITEM.pattern})(?:,(?:{_ARRAY_ITEM.pattern}))*)?\}}")


def parse_postgresql_array(text: str) -> list[str | None] | None:
    """Return the items of a text such as {a,"b c",NULL}; None unless it is an array of one dimension."""
    if not _ARRAY.fullmatch(text):
        return None
    return [None if item == "NULL" else _unquote(item) for item in _ARRAY_ITEM.findall(text)]


def _unquote(item: str) -> str:
    return re.sub(r"\\(.)", r"\1", item[1:-1]) if item.startswith('"') else item


def lists_in_texts(texts: pa.Array, column: str) -> pa.Array:
    """Return a list of texts for each text. A text that is no list is the only item of its list.

    Without brackets, "Paris, Texas" can be one item. So it is only split if the name of the column says that it has tags.
    """
    separators = None
    if re.search(r"(?i)(?<![a-z])(hash)?tags?(?![a-z])", column):
        separators = re.compile(r"[,;|\s]+" if "hash" in column.lower() else r"\s*[,;|]\s*")
    if separators is None and not pc.any(pc.match_substring_regex(texts, r"^\s*[\[{]")).as_py():
        return texts
    distinct = texts.dictionary_encode()
    lists = [_items(text.strip(), separators) for text in distinct.dictionary.to_pylist()]
    return pa.array(lists, pa.large_list(pa.large_string())).take(distinct.indices)


def _items(text: str, separators: re.Pattern[str] | None) -> list[str]:
    bracketed = text[:1] + text[-1:] in ("[]", "{}")
    if bracketed and (literal := _parse_list(text)) is not None:
        return [name for name in map(_item_text, literal) if name is not None]
    if bracketed and separators is not None:
        return [
            item.strip() for row in csv.reader([" ".join(text[1:-1].split())], skipinitialspace=True) for item in row
        ]
    if separators is None:
        return [text]
    return [] if text in ("NaN", "nan", "None", "null", "NULL", "\\N") else list(filter(None, separators.split(text)))


def _parse_list(text: str) -> list[Any] | None:
    inner = text[1:-1]
    if _QUOTED_ITEM.search(inner) and "\\" not in inner and not _QUOTED_ITEM.sub("", inner).strip(", \n"):
        return [item[1:-1] for item in _QUOTED_ITEM.findall(inner)]  # also NumPy's, which has no commas
    for parse in (json.loads, ast.literal_eval):
        try:
            with warnings.catch_warnings(action="ignore"):  # about invalid escapes
                value = parse(text)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            continue
        return value if isinstance(value, list) else None
    return None


def _item_text(item: Any) -> str | None:
    if isinstance(item, dict):
        item = next((item[key] for key in _NAME_KEYS if key in item), None)
    if not isinstance(item, str | int | float):
        return None
    return scalar_text(item).encode(errors="replace").decode()
