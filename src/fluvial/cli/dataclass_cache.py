"""Keeps the compiled methods of dataclasses between commands.

Python generates and compiles them at each import, and bytecode files don't cover that. With hundreds of classes, it is a large
part of a command's start. The key of an entry is its whole source, so it cannot be outdated. The file is code, so its folder is
private to the user.
"""

import atexit
import dataclasses
import marshal
import zlib
from contextlib import suppress
from importlib.util import MAGIC_NUMBER
from pathlib import Path
from typing import Any

from fluvial.errors import FluvialError
from fluvial.paths import private_folder

# With more, the cache starts again: most are then those of other releases.
MAX_ENTRIES = 10_000
_CHECKSUM_BYTES = 4


class CodeCache:
    """Bytecode by its source, in one file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries: dict[str, bytes] = {}
        self._has_new_entries = False
        with suppress(OSError):
            stored = path.read_bytes()
            content = stored[_CHECKSUM_BYTES:]
            # Another process may be writing it, or have been killed at that.
            if _compute_checksum(content) == stored[:_CHECKSUM_BYTES]:
                self._entries = marshal.loads(content)  # noqa: S302 (the user's own file)
        if len(self._entries) > MAX_ENTRIES:
            self._entries = {}

    def execute(self, source: str, *namespaces: dict[str, Any]) -> None:
        """Do what `exec` does."""
        if source not in self._entries:
            self._entries[source] = marshal.dumps(compile(source, "<string>", "exec", dont_inherit=True))
            self._has_new_entries = True
        exec(marshal.loads(self._entries[source]), *namespaces)  # noqa: S102, S302 (compiled from this source)

    def save(self) -> None:
        """Write the file if it lacks anything, and can be written."""
        if self._has_new_entries:
            content = marshal.dumps(self._entries)
            with suppress(OSError):
                self._path.write_bytes(_compute_checksum(content) + content)


def cache_dataclass_methods() -> None:
    """Let all further dataclasses of this process use the cache."""
    with suppress(OSError, FluvialError):
        cache = CodeCache(private_folder("bytecode") / f"dataclass-methods-{MAGIC_NUMBER.hex()}")
        vars(dataclasses)["exec"] = cache.execute
        atexit.register(cache.save)


def _compute_checksum(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CHECKSUM_BYTES)
