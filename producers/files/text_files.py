"""Text files: their encoding is detected, and they are converted to UTF-8 block by block."""

import codecs
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Protocol

from fluvial.errors import FluvialError
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.source_files import ENCODING_HINT

# UTF-32 first: its mark begins with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


_CODE_PAGES = {
    "cp1252": "Western Europe",
    "cp1250": "Central Europe",
    "cp1251": "Cyrillic",
    "gb18030": "simplified Chinese, also gbk",
    "cp950": "traditional Chinese, Big5",
    "cp932": "Japanese, Shift JIS",
    "euc_jp": "Japanese",
    "cp949": "Korean",
    "cp1254": "Turkish",
    "cp1253": "Greek",
    "cp1257": "Baltic",
    "cp1255": "Hebrew",
    "cp1256": "Arabic",
    "cp874": "Thai",
    "cp850": "DOS",
    "mac_roman": "old Macintosh",
}
# The second byte of a character in an East Asian encoding can be any from "@" on.
_NOT_ASCII_WORD = re.compile(rb"[A-Za-z]{0,20}(?:[\x80-\xff][@-~]*)+")
_SAMPLE_BYTES = 1 << 20
_NOT_WESTERN = re.compile(
    r"[À-ÿ]{3}"
    r"|(?<![A-Za-z])[¡-ÿ]{2}(?![A-Za-z])(?<=[À-ÿ])"  # one character of an East Asian encoding
    r"|(?<![a-zß-ÿ])[ß-öø-ÿ](?![a-zß-ÿ])|(?<![A-Za-zÀ-Þ])[À-ÖÙ-Þ](?![A-Za-zß-ÿ])"  # a letter without a similar neighbour
    r"|(?<=[A-Za-z])[°²³µ·“”„](?=[a-zß-ÿ])|º(?![CF])"
    r"|ì(?=[a-zß-ÿ])|õ(?!e)"  # Czech and Hungarian
    r"|[ÐÝÞðýþ¡¢¤¥¦¨©ª¬®¯´¶¸¹¿×÷ŠšŽžŸŒƒˆ˜†‡‰™‹›‚]"
)


class UnknownEncodingError(FluvialError):
    """Python has no text encoding of this name."""


def check_encoding(name: str) -> str:
    """Return Python's name of an encoding.

    Raises:
        UnknownEncodingError: there is no such text encoding.
    """
    try:
        "".encode(name)
        return codecs.lookup(name).name
    except LookupError:
        raise UnknownEncodingError(
            f"--encoding {name}: unknown encoding", hint="use e.g. cp1252, latin-1, utf-16 or gbk"
        ) from None


def utf8_blocks(blocks: Iterator[bytes], encoding: str | None) -> Iterator[bytes]:
    """Yield the text of a file as UTF-8 without a byte-order mark.

    A byte-order mark decides before ``encoding``. Without both, UTF-16 is recognized by its zero bytes, and everything
    else is passed on as it is: invalid UTF-8 is reported with the cell that contains it.

    Raises:
        UnicodeDecodeError: the file is not in its encoding.
    """
    first = next(blocks, b"")
    mark, found = next(((mark, name) for mark, name in _MARKS if first.startswith(mark)), (b"", None))
    first = first[len(mark) :]
    found = found or encoding or _unmarked_utf16(first) or "utf-8"
    if found == "utf-8":
        yield first
        yield from blocks
        return
    decoder = codecs.getincrementaldecoder(found)()
    yield decoder.decode(first).removeprefix("\ufeff").encode()
    for block in blocks:
        yield decoder.decode(block).encode()
    yield decoder.decode(b"", final=True).encode()


def looks_western(file: InputFile) -> bool:
    """Whether a file is probably text in cp1252: not UTF-8, and with accents and symbols where Western languages have them.

    Text in another code page has other characters there, or several in a row.
    """
    sample = file.beginning(_SAMPLE_BYTES)
    if any(sample.startswith(mark) for mark, _ in _MARKS) or _unmarked_utf16(sample):
        return False
    try:
        codecs.getincrementaldecoder("utf-8")().decode(sample)
    except UnicodeDecodeError:
        try:
            return not _NOT_WESTERN.search(sample.decode("cp1252"))
        except UnicodeDecodeError:
            pass
    return False


def _unmarked_utf16(beginning: bytes) -> str | None:
    """Recognize UTF-16 by the zero bytes of its ASCII characters: nearly every second byte."""
    sample = beginning[: min(len(beginning), 1 << 12) // 2 * 2]
    even, odd = sample[::2].count(0), sample[1::2].count(0)
    if max(even, odd) * 4 < len(sample) or min(even, odd) * 10 > max(even, odd):
        return None
    return "utf-16-be" if even > odd else "utf-16-le"


class TextBlocks(Protocol):
    """A text in blocks of UTF-8. ``position`` is that in the file, in bytes; ``damage`` is why the text ends early."""

    position: int
    damage: str | None

    def __iter__(self) -> Iterator[bytes]: ...


class TextBlockReader:
    """Reads a text file in blocks of UTF-8. ``position`` counts the stored bytes."""

    def __init__(self, file: InputFile, size: int, encoding: str | None = None) -> None:
        self._file = file
        self._size = size
        self._encoding = encoding
        self.position = 0
        self.damage: str | None = None

    def __iter__(self) -> Iterator[bytes]:
        """Yield blocks. A damaged compressed stream or text ends early, with the reason in ``damage``."""
        try:
            yield from filter(None, utf8_blocks(self._raw_blocks(), self._encoding))
        except UnicodeDecodeError as e:
            self.damage = f"not {e.encoding} from here on ({e.reason}); {ENCODING_HINT}"

    def _raw_blocks(self) -> Iterator[bytes]:
        with closing(self._file.open()) as content:
            while self.damage is None:
                block = content.read(self._size)
                self.position, self.damage = content.position, content.damage
                if not block:
                    return
                yield block


def encoding_hint(file: InputFile) -> str:
    """Return a hint that lists the encodings in which a file can be read, each with a sample. Likely ones come first."""
    from charset_normalizer import from_bytes

    words = list(dict.fromkeys(m[0] for m in islice(_NOT_ASCII_WORD.finditer(file.beginning(4 * _SAMPLE_BYTES)), 500)))
    words = words[:-1] if len(words) > 10 else words  # the last one may be cut off
    text = b" ".join(words)
    matches = from_bytes(text, threshold=10, cp_isolation=list(_CODE_PAGES), preemptive_behaviour=False)
    ranked = [name for match in matches for name in _CODE_PAGES if name in match.could_be_from_charset]
    choices: dict[str, str] = {}
    for name in dict.fromkeys([*ranked, *_CODE_PAGES]):
        with suppress(UnicodeDecodeError):
            if text.decode(name).replace("\u00a0", " ").isprintable():
                choices.setdefault(", ".join(word.decode(name)[:20] for word in words[:3]), name)
    if not words or not choices:
        return ENCODING_HINT
    lines = [f"  --encoding {name:<9} {sample}  ({_CODE_PAGES[name]})" for sample, name in choices.items()]
    return "\n".join(["add the option whose sample looks right:", *lines])
