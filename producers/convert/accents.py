"""The two spellings of accents: macOS and some exports write "é" as "e" and a combining accent, which looks the same.

Tables store texts as they are sent, because workers also take the bytes of other producers unchanged.

So producers use these functions to compose the accents (Unicode's NFC) of an import, or to search for both spellings of an id.
"""

from unicodedata import is_normalized, normalize

from fluvial.base.formats.columnar.records import U8

# In UTF-8, the first byte of U+0300. All earlier characters are composed in any order.
_FIRST_COMBINING_BYTE = 0xCC


def compose(text: str) -> str:
    """Return a text with composed accents."""
    return normalize("NFC", text)


def list_spellings(text: str) -> tuple[str, ...]:
    """Return a text as it is, composed and decomposed, without repetitions."""
    return tuple(dict.fromkeys((text, compose(text), normalize("NFD", text))))


def is_composed(utf8: U8) -> bool:
    """Return whether it is certain that the texts in some bytes have composed accents."""
    return bool(utf8.max(initial=0) < _FIRST_COMBINING_BYTE) or is_normalized(
        "NFC", utf8.tobytes().decode(errors="surrogateescape")
    )
