"""Detects and repairs mojibake in imported files: texts that were encoded twice.

A program has read UTF-8 as Latin-1 or cp1252, and so saved "München" as "MÃ¼nchen".
"""

import re
from itertools import islice
from typing import Any
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Column, Spans, StringLists
from fluvial.producers.convert.values import MIXED, mixed_array, mixed_values

_CP1252_TO_LATIN1 = {ord(char): byte for byte in range(0x80, 0xA0) for char in bytes([byte]).decode("cp1252", "ignore")}
# A character of a common script. Other pairs are valid UTF-8 by chance, as at the end of "groß“".
_ENCODED_CHARACTER = re.compile(r"[Â-ÅÈÌÎ-Ñ×-Û][\x80-\xbf]|[à-ô][\x80-\xbf]{2}")
# The beginning of such a character, encoded again. It is searched in whole buffers, so correct texts cost little.
_SUSPECT_BYTES = re.compile(rb"\xc3[\x82-\x9b\xa0-\xb4][\xc2\xc5\xc6\xcb\xe2]")
_PUNCTUATION = "…”“’‘»«›‹—–®™\xa0"
# Correct spellings that are valid UTF-8 by chance. The letters â and ï, and "á»", are left out: they begin encoded symbols
# and Vietnamese letters.
_CORRECT_SPELLING = re.compile(
    rf"""
    (?!á») [àáã-î] [{_PUNCTUATION}]{{2}}                   # vì…”
    | (?<=[A-Za-z]) (?!á») [áéí] [šž{_PUNCTUATION}]{{2}}   # váš…
    | [ñ-ô] [{_PUNCTUATION}]{{3}}                          # llegó…”»
    | (?<=[A-Z]) [ÅÈÌÎÑÙÚ] [”“»…] (?!\w)                   # PÅ”
    | (?<=[A-Z]{{2}}) [ÃÄ] [”»…] (?!\w)                    # IRMÃ”
    """,
    re.VERBOSE,
)
MAX_SUSPECTS = 100


def repair_text(text: str) -> str:
    """Return the original of a text that was encoded twice or more often, with composed accents (Unicode's NFC)."""
    # Word by word, since an edited text can have correct words, too.
    return text if text.isascii() else normalize("NFC", " ".join(map(_repair_word, text.split(" "))))


def _repair_word(word: str) -> str:
    # The second byte of "à" looks like a no-break space, which is trimmed from the ends of cells.
    latin1 = re.sub(r"(?<=[a-z])Ã$", "Ã\xa0", normalize("NFC", word)).translate(_CP1252_TO_LATIN1)
    if not _ENCODED_CHARACTER.search(latin1) or _CORRECT_SPELLING.sub("", normalize("NFC", word), count=1).isascii():
        return word
    try:
        return _repair_word(latin1.encode("latin-1").decode())
    except UnicodeError:
        return word


def repair_cells(cells: pa.Array) -> pa.Array:
    """Apply `repair_text` to all texts of an array, also in lists."""
    if cells.type == MIXED:
        return mixed_array(_repair_value(mixed_values(cells)))
    return pa.array(_repair_value(cells.to_pylist()), cells.type)


def _repair_value(value: Any) -> Any:
    if isinstance(value, list):
        return [_repair_value(item) for item in value]
    if isinstance(value, bytes):
        return repair_text(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    return repair_text(value) if isinstance(value, str) else value


def find_mojibake(column: Column) -> str | None:
    """Return a word of a column that was encoded twice, or None."""
    texts = column.items if isinstance(column, StringLists) else column
    if not isinstance(texts, Spans) or texts.buffer.max(initial=0) < 0x80:
        return None
    ends = texts.start + texts.length
    for suspect in islice(_SUSPECT_BYTES.finditer(texts.buffer.tobytes()), MAX_SUSPECTS):
        for row in np.flatnonzero((texts.start <= suspect.start()) & (suspect.start() < ends))[:1].tolist():
            text = (texts.bytes_at(row) or b"").decode(errors="replace")
            for word in text.split(" "):
                if _repair_word(word) != word:
                    return word
    return None
