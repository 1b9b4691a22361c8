"""Lists the files of an import, also in folders and archives, and opens their content without compression.

Compressions and archives are recognised by their first bytes, never by a suffix.
"""

import bz2
import gzip
import io
import lzma
import re
import shutil
import sys
import tarfile
import tempfile
import weakref
import zipfile
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from compression import zstd
from contextlib import closing
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from functools import cached_property, partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, Self
from urllib.parse import unquote

import lz4.frame

from fluvial.producers.files.source_files import ImportFileError

MAX_NESTING = 4
# As an argument, and in messages.
DASH = Path("-")
STANDARD_INPUT = Path("standard input")
# What the libraries raise for damaged data. lz4 raises a RuntimeError, and so does zipfile for passwords and unknown methods.
DAMAGE_ERRORS = (EOFError, OSError, RuntimeError, zlib.error, lzma.LZMAError, zstd.ZstdError, zipfile.BadZipFile)

_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
_COMPRESSION_SUFFIX = re.compile(r"\.(gz|gzip|bz2|xz|lzma|zst|zstd|lz4|zip|7z|tar|tgz)$", re.IGNORECASE)
# Markers and checksums of Hadoop, copies of macOS, descriptions of a data set, and the output of earlier imports.
_NOT_DATA = re.compile(
    r"(^|/)(\.(?!\.?/)|~\$|_(SUCCESS|_?MACOSX|(common_|spark_)?metadata|temporary|(started|committed)_\w+)(/|$))"
    r"|(^|/)((README|LICEN[CS]E|NOTICE)(\.(txt|md|rst|html?|pdf))?|Thumbs\.db)$|\.rejected\.ndjson$",
    re.IGNORECASE,
)
_TABLE_LOG = re.compile(r"(^|/)(_delta_log/|\.hoodie/|metadata/[^/]*\.metadata\.json$)")
_WORKBOOK_PARTS = frozenset({"xl/workbook.xml", "xl/workbook.bin", "content.xml"})


# Large dumps are compressed with `--long=31`.
_ZSTD_OPTIONS: dict[int, int] = {zstd.DecompressionParameter.window_log_max: 31}
_COMPRESSIONS: tuple[tuple[re.Pattern[bytes], Callable[[IO[bytes]], Any]], ...] = (
    (re.compile(rb"\x1f\x8b"), gzip.open),
    (re.compile(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)"), bz2.open),
    (re.compile(rb"\xfd7zXZ\x00|\x5d\x00\x00[\x00-\xff]\x00"), lzma.open),
    (re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"), partial(zstd.open, options=_ZSTD_OPTIONS)),
    (re.compile(rb"\x04\x22\x4d\x18"), lz4.frame.open),
)


class Content:
    """The bytes of a file without compression. ``damage`` is the reason if they end early."""

    def __init__(self, stored: IO[bytes]) -> None:
        self._stored = stored
        beginning = stored.read(16)
        stored.seek(0)
        decompress = next((reader for mark, reader in _COMPRESSIONS if mark.match(beginning)), None)
        self._stream: Any = stored if decompress is None else decompress(stored)
        self.damage: str | None = None

    @property
    def is_compressed(self) -> bool:
        """Whether the stored bytes differ from the content."""
        return self._stream is not self._stored

    @property
    def position(self) -> int:
        """The number of stored bytes that have been read."""
        return self._stored.tell()

    def read(self, size: int) -> bytes:
        """Return ``size`` bytes, or fewer at the end and before damage."""
        parts: list[bytes] = []
        try:
            # read() would lose the data before the damage.
            while size and self.damage is None and (part := self._stream.read1(size)):
                parts.append(part)
                size -= len(part)
        except DAMAGE_ERRORS as error:
            self.damage = f"the compressed file is damaged from here on: {error}"
        return b"".join(parts)

    def close(self) -> None:
        """Close the file."""
        self._stream.close()
        self._stored.close()


class _TemporaryFile:
    """A file that is deleted with its last reference."""

    def __init__(self) -> None:
        folder = tempfile.mkdtemp(prefix="fluvial-import-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        self.path = Path(folder) / "content"

    def open(self) -> IO[bytes]:
        return self.path.open("rb")


@dataclass(frozen=True)
class InputFile:
    """One file to import.

    Attributes:
        argument: the path on the command line: the file itself, or its folder or archive.
        member: the path inside of that folder or archive, or "".
        size: the number of stored bytes.
        open_stored: opens the stored bytes, which may be compressed.
        alone: whether ``argument`` holds no other file, so that its name is enough for messages.
        is_piped: whether ``argument`` is `STANDARD_INPUT`, which has neither a name nor a folder.
    """

    argument: Path
    member: str
    size: int
    open_stored: Callable[[], IO[bytes]]
    alone: bool = True
    is_piped: bool = False

    @classmethod
    def at(cls, path: Path) -> "InputFile":
        """Return the file at a path."""
        return cls(path, "", path.stat().st_size, lambda: path.open("rb"))

    @property
    def path(self) -> Path:
        """The name of the file in messages. For a member of an archive, no such path exists."""
        return self.argument if self.alone else self.argument / self.member

    @property
    def plain_name(self) -> PurePosixPath:
        """The file's name without the suffixes of compressions."""
        name = (self.argument / self.member).name
        while (shorter := _COMPRESSION_SUFFIX.sub("", name)) not in (name, ""):
            name = shorter
        return PurePosixPath(name)

    @property
    def folder_name(self) -> str:
        """The name of the folder or archive that holds the file; "" if it has none."""
        if self.is_piped:
            return PurePosixPath(self.member).parent.name
        return (self.argument.absolute() / self.member).parent.name

    @property
    def partitions(self) -> dict[str, str | None]:
        """The values in folder names such as ``device=a``, as Hive, Spark and Arrow write them."""
        pairs = (part.partition("=") for part in (self.argument / self.member).parent.parts)
        return {
            unquote(name): None if value == _HIVE_NULL else unquote(value)
            for name, sign, value in pairs
            if name and sign
        }

    def open(self) -> Content:
        """Open the content.

        Raises:
            ImportFileError: the file cannot be opened.
        """
        try:
            return Content(self.open_stored())
        except DAMAGE_ERRORS as error:
            hint = "unpack the archive, and import its files" if self.member else "check the file and its permissions"
            raise ImportFileError(f"{self.path} cannot be read: {error}", hint=hint) from None

    def beginning(self, size: int) -> bytes:
        """Return the first bytes of the content."""
        with closing(self.open()) as content:
            return content.read(size)

    def open_seekable(self) -> IO[bytes]:
        """Open the content for random access. Compressed content is copied to a temporary file once.

        Raises:
            ImportFileError: the file is damaged, or the disk is full.
        """
        return self._seekable()

    @cached_property
    def _seekable(self) -> Callable[[], IO[bytes]]:
        with closing(self.open()) as content, self.open_stored() as stored:
            if not content.is_compressed and isinstance(stored, io.BufferedReader):
                return self.open_stored
            copy = _copy_to_temporary_file(content, self.path)
            if content.damage:
                raise ImportFileError(f"{self.path}: {content.damage}", hint="copy or export the file again")
            return copy.open


def input_files(paths: Sequence[Path], member: str | None = None) -> list[InputFile]:
    """Return the files at some paths, with those in folders and archives in the order of their names.

    ``member`` is a pattern such as "*.csv" that selects files in folders and archives. `DASH` reads all of standard input.

    Raises:
        ImportFileError: a path does not exist or holds no file, or an archive cannot be read.
    """
    if paths.count(DASH) > 1:
        raise ImportFileError("standard input can only be read once", hint="give - once")
    files: list[InputFile] = []
    for path in paths:
        is_folder = path != DASH and path.is_dir()
        outer = _files_in_folder(path) if is_folder else [_open_argument(path)]
        members = sorted((inner for file in outer for inner in _unpack(file, 0)), key=lambda file: file.member)
        selected = [file for file in members if not file.member or member is None or _matches(file.member, member)]
        if not selected:
            names = ", ".join(file.member for file in members[:20])
            problem = f"no file that matches --member {member}" if members else "no file with data"
            name = STANDARD_INPUT if path == DASH else path
            raise ImportFileError(f"{name} has {problem}", hint=f"its files are {names}" if names else "check the path")
        files += [replace(file, alone=len(members) == 1 and not is_folder) for file in selected]
    return files


def _open_argument(path: Path) -> InputFile:
    if path == DASH:
        return _read_standard_input()
    if not path.is_file():
        hint = "pipe it into the command, and give - as the file" if path.is_fifo() else "check the path"
        raise ImportFileError(f"{path} does not exist or is not a file", hint=hint)
    return InputFile.at(path)


def _read_standard_input() -> InputFile:
    """Copy standard input to a temporary file, because an import reads a file several times, and some formats from the end."""
    if sys.stdin is None or sys.stdin.isatty():
        raise ImportFileError(
            "nothing is piped into standard input", hint="pipe the data into the command, or name a file"
        )
    copy = _copy_to_temporary_file(sys.stdin.buffer, STANDARD_INPUT)
    size = copy.path.stat().st_size
    if not size:
        raise ImportFileError("standard input is empty", hint="check the command before the pipe")
    return InputFile(STANDARD_INPUT, "", size, copy.open, is_piped=True)


def _matches(name: str, pattern: str) -> bool:
    return name == pattern or fnmatch(name, pattern) or fnmatch(PurePosixPath(name).name, pattern)


def _files_in_folder(folder: Path) -> list[InputFile]:
    def refuse_unless_skipped(error: OSError) -> None:
        if not _NOT_DATA.search(f"{Path(error.filename).relative_to(folder).as_posix()}/"):
            raise ImportFileError(f"{error.filename} cannot be read: {error.strerror}", hint="check its permissions")

    paths = (parent / name for parent, _, names in folder.walk(on_error=refuse_unless_skipped) for name in names)
    names = _data_names([path.relative_to(folder).as_posix() for path in paths], folder)
    if other := next((name for name in names if not (folder / name).is_file()), None):
        raise ImportFileError(
            f"{folder / other} is a link to a folder, a broken link or a special file",
            hint="remove it, or name the files and folders to import",
        )
    return [replace(InputFile.at(folder / name), argument=folder, member=name) for name in names]


def _data_names(names: Sequence[str], container: Path) -> list[str]:
    """Return the names of the files that may hold data. Refuse a Delta, Hudi or Iceberg table."""
    if any(map(_TABLE_LOG.search, names)):
        raise ImportFileError(
            f"{container} is a Delta, Hudi or Iceberg table, whose files also hold deleted and replaced rows",
            hint="export the table's current rows as Parquet",
        )
    return [name for name in names if not _NOT_DATA.search(name)]


def _unpack(file: InputFile, depth: int) -> Iterator[InputFile]:
    """Yield the files in an archive, or else the file itself. Empty members are omitted."""
    file = replace(file, alone=not file.member)
    beginning = file.beginning(512)
    if file.member and not file.size:
        return
    if beginning.startswith((b"PK\x03\x04", b"PK\x05\x06")):
        read_members = _zip_members
    elif beginning[257:265] in (b"ustar\x0000", b"ustar  \x00"):
        read_members = _tar_members
    elif beginning.startswith(b"7z\xbc\xaf\x27\x1c"):
        read_members = _7z_members
    else:
        yield file
        return
    hint = "unpack it, and import its files"
    if depth == MAX_NESTING:
        raise ImportFileError(f"{file.path}: archives are nested more than {MAX_NESTING} deep", hint=hint)
    try:
        listed = list(read_members(file))
    except (*DAMAGE_ERRORS, tarfile.TarError) as error:
        raise ImportFileError(f"{file.path}: the archive cannot be read: {error}", hint=hint) from None
    members = {name: (size, opener) for name, size, opener in listed}
    if _WORKBOOK_PARTS & members.keys():
        yield file
        return
    for name, count in Counter(_data_names([name for name, *_ in listed], file.path)).items():
        if count > 1:
            raise ImportFileError(f"{file.path} has {count} files with the name {name}", hint=hint)
        inner = PurePosixPath(file.member, name.lstrip("/")).as_posix()
        yield from _unpack(InputFile(file.argument, inner, *members[name], is_piped=file.is_piped), depth + 1)


_Member = tuple[str, int, Callable[[], IO[bytes]]]


def _zip_members(file: InputFile) -> Iterator[_Member]:
    """Yield the members of a ZIP file. They are read in place, so they need no space on the disk."""
    stored = file.open_seekable()
    try:
        archive = zipfile.ZipFile(stored)
    except zipfile.BadZipFile:
        stored.close()
        raise
    weakref.finalize(archive, stored.close)
    for entry in archive.infolist():
        if not entry.is_dir():
            yield entry.filename, entry.file_size, partial(archive.open, entry.filename)


class _StrictTarInfo(tarfile.TarInfo):
    """Raises an error for a missing or damaged header of a member, which tarfile would take for the end of the archive."""

    @classmethod
    def fromtarfile(cls, archive: tarfile.TarFile) -> Self:
        try:
            return super().fromtarfile(archive)
        except tarfile.HeaderError as error:
            if isinstance(error, tarfile.EOFHeaderError):  # type: ignore[attr-defined]
                raise
            raise tarfile.ReadError(f"it is cut off or damaged: {error}") from None


def _tar_members(file: InputFile) -> Iterator[_Member]:
    """Yield copies of the members of a tar file, because an import reads each one several times."""
    with closing(file.open()) as content:
        with tarfile.open(fileobj=content, mode="r|", tarinfo=_StrictTarInfo) as archive:  # type: ignore[call-overload]
            for entry in archive:
                if entry.isfile():
                    yield entry.name, entry.size, _copy_to_temporary_file(archive.extractfile(entry), file.path).open
                elif not entry.isdir():
                    yield entry.name, 0, _refuse_link
        while content.read(1 << 20):  # the checksum is at the end
            pass
        if content.damage:
            raise EOFError(content.damage)


def _7z_members(file: InputFile) -> Iterator[_Member]:
    try:
        import py7zr
    except ImportError:
        raise ImportFileError(
            f"{file.path} is a 7z archive", hint="unpack it, or install the reader: pip install py7zr"
        ) from None
    folder = _TemporaryFile()
    try:
        with file.open_seekable() as stored, py7zr.SevenZipFile(stored) as archive:
            archive.extractall(folder.path)  # noqa: S202 - py7zr rejects paths outside of the folder
    except py7zr.PasswordRequired:
        raise ImportFileError(f"{file.path} has a password", hint="unpack it, and import its files") from None
    except py7zr.exceptions.ArchiveError as error:
        raise EOFError(str(error)) from None

    def open_member(name: str) -> IO[bytes]:
        return (folder.path / name).open("rb")

    for path in folder.path.rglob("*"):
        name = path.relative_to(folder.path).as_posix()
        if path.is_symlink():
            yield name, 0, _refuse_link
        elif path.is_file():
            yield name, path.stat().st_size, partial(open_member, name)


def _refuse_link() -> IO[bytes]:
    """Take the place of a member without content. Skipping it could leave out the rows of the file that it stands for."""
    raise OSError("it is a link or a special file")


def _copy_to_temporary_file(source: Content | IO[bytes], path: Path) -> _TemporaryFile:
    try:
        copy = _TemporaryFile()
        with copy.path.open("wb") as target:
            while block := source.read(1 << 20):
                target.write(block)
    except OSError as error:
        raise ImportFileError(
            f"{path} cannot be copied to a temporary file: {error}", hint="set TMPDIR to a directory with enough space"
        ) from None
    return copy
