"""Reads the text files of an import as UTF-8, block by block, and suggests encodings for a file that is not Unicode.

A file is Unicode unless the user names its encoding. Code pages are never guessed, because a wrong guess changes keys silently.
"""

import codecs
import json
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import chain, islice, pairwise

from fluvial.errors import FluvialError
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.source_files import ENCODING_HINT, NOT_UTF8, ImportFileError

MAX_RECORD_BYTES = 64 << 20
# What `json.detect_encoding` returns for a byte-order mark.
_MARKED_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")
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

    A byte-order mark takes precedence over ``encoding``. UTF-8 is passed on unchecked, so that an invalid byte is reported
    with the cell that contains it.

    Raises:
        UnicodeDecodeError: the file is not in its encoding.
    """
    first = next(blocks, b"")
    detected = json.detect_encoding(first)
    if encoding is None or detected in _MARKED_ENCODINGS:
        encoding = detected
    if encoding in ("utf-8", "utf-8-sig"):
        yield first.removeprefix(codecs.BOM_UTF8)
        yield from blocks
        return
    texts = codecs.iterdecode(chain([first], blocks), encoding)
    yield next(texts, "").removeprefix("\ufeff").encode()
    yield from map(str.encode, texts)


def require_unicode(file: InputFile) -> None:
    """Refuse a file whose beginning has bytes beyond ASCII, of which most are not UTF-8.

    Such a file is in a code page. Its lines without accents could be imported, but the user would be left with half a file.

    Raises:
        ImportFileError: its encoding must be specified.
    """
    sample = next(iter(TextBlockReader(file, _SAMPLE_BYTES)), b"")
    try:
        codecs.getincrementaldecoder("utf-8")().decode(sample)
    except UnicodeDecodeError as error:
        beyond_ascii = re.sub(r"[\x00-\x7f]+", "", sample.decode(errors="replace"))
        if 2 * beyond_ascii.count("\ufffd") > len(beyond_ascii):
            line = sample.count(b"\n", 0, error.start) + 1
            raise ImportFileError(
                f"{file.path}, line {line}: the text is {NOT_UTF8}", hint=encoding_hint(file)
            ) from None


class TextBlockReader:
    """Reads a text file in blocks of UTF-8.

    ``position`` is the number of stored bytes that have been read, and ``line`` is the first line that has not been consumed.
    """

    def __init__(self, file: InputFile, size: int, encoding: str | None = None) -> None:
        self._file = file
        self._size = size
        self._encoding = encoding
        self._rest = b""
        self.position = 0
        self.line = 1
        self.damage: str | None = None

    def __iter__(self) -> Iterator[bytes]:
        """Yield blocks. A damaged compressed stream or text ends early, with the reason in ``damage``."""
        try:
            yield from filter(None, utf8_blocks(self._raw_blocks(), self._encoding))
        except UnicodeDecodeError as e:
            self.damage = f"not {e.encoding} from here on ({e.reason}); {ENCODING_HINT}"

    def read_unconsumed(self) -> Iterator[tuple[bytes, bool]]:
        """Yield each block behind the text that is left of earlier ones, and whether its last record is known to be complete.

        The record at which a damaged file ends may lack digits, so it never counts as complete.
        """
        for block, following in pairwise(chain(self, [b""])):
            self._rest += block
            yield self._rest, not following and not self.damage
            if len(self._rest) > MAX_RECORD_BYTES:
                self.damage = "no record ends in the next 64 MB"
                return

    def consume(self, size: int, lines: int) -> None:
        """Drop the beginning of the text that `read_unconsumed` has yielded last."""
        self._rest = self._rest[size:]
        self.line += lines

    def _raw_blocks(self) -> Iterator[bytes]:
        with closing(self._file.open()) as content:
            while self.damage is None:
                block = content.read(self._size)
                self.position, self.damage = content.position, content.damage
                if not block:
                    return
                yield block


def encoding_hint(file: InputFile) -> str:
    """Return a hint that lists the encodings in which a file can be read, each with a sample of its words."""
    words = list(dict.fromkeys(m[0] for m in islice(_NOT_ASCII_WORD.finditer(file.beginning(4 * _SAMPLE_BYTES)), 500)))
    words = words[:-1] if len(words) > 10 else words  # the last one may be cut off
    text = b" ".join(words)
    choices: dict[str, str] = {}
    for name in _CODE_PAGES:
        with suppress(UnicodeDecodeError):
            if text.decode(name).replace("\u00a0", " ").isprintable():
                choices.setdefault(", ".join(word.decode(name)[:20] for word in words[:3]), name)
    if not words or not choices:
        return ENCODING_HINT
    lines = [f"  --encoding {name:<9} {sample}  ({_CODE_PAGES[name]})" for sample, name in choices.items()]
    lines.append("  --encoding utf-8     rejects the lines with these bytes, if they are damaged")
    return "\n".join(["add the option whose sample looks right:", *lines])
