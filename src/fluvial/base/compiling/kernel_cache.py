"""The cache of compiled kernels, which is invalidated when any kernel changes.

numba's own cache only checks the file of the compiled function. After a change in a called function of another file it keeps
using the old machine code, which gives wrong results or crashes the process. So the cache folder is named by a digest of all
kernel sources. It is chosen when the first kernel is called, so that importing a kernel performs no I/O. The decorators of this
package give each kernel a `LazyCache`.

An installation may come with a cache of its own, as the container image does. That one is only read, so it also works on a
read-only file system, and for any user.

tests/contract/test_numba_internals.py verifies the private parts of numba that are used here.
"""

import contextlib
import fcntl
import functools
import hashlib
import importlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import numba
from numba.core.caching import CompileResultCacheImpl, FunctionCache, NullCache, UserProvidedCacheLocator
from numba.core.runtime import rtsys

from fluvial.errors import FluvialError
from fluvial.paths import cache_dir, list_source_files, private_folder

# Files with kernels contain this text.
KERNEL_IMPORT = b"fluvial.base.compiling import"
# Files without kernels whose constants or intrinsics are compiled into kernels.
INCLUDED_FILES = ("compiling/__init__.py",)
# The number of most recently used cache folders that are not deleted.
RETAINED_FOLDERS = 8
LOCK_FILE = ".in-use"

_IMPORT_TIME_NS = time.time_ns()
_PACKAGE_FOLDER = Path(__file__).parents[2]


class _Locator(UserProvidedCacheLocator):  # type: ignore[misc]
    """Tells numba where the cache files of a function are. An ``_Implementation`` only serves to select its locator."""

    @classmethod
    def get_suitable_cache_subpath(cls, source_path: str) -> str:
        """Let all installations with equal kernels share their machine code: numba's name depends on the absolute path."""
        folder = Path(source_path).parent
        if folder.is_relative_to(_PACKAGE_FOLDER):
            return ".".join(("fluvial", *folder.relative_to(_PACKAGE_FOLDER).parts))
        return str(super().get_suitable_cache_subpath(source_path))


class _Implementation(CompileResultCacheImpl):  # type: ignore[misc]
    _locator_classes = (_Locator,)


class _ReadOnlyLocator(_Locator):
    def ensure_cache_path(self) -> None:
        """Do nothing: numba would create the folder, and reject it unless it is writable."""


class _ReadOnlyImplementation(CompileResultCacheImpl):  # type: ignore[misc]
    _locator_classes = (_ReadOnlyLocator,)


class _KernelCache(FunctionCache):  # type: ignore[misc]
    _impl_class = _Implementation

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Load machine code without setting up the compiler, which takes longer than loading all kernels of a worker."""
        # Machine code refers to the symbols that these two define.
        importlib.import_module("numba.cpython.hashing")
        rtsys.initialize(context)
        with self._guard_against_spurious_io_errors():
            return self._load_overload(signature, context)


class _ReadOnlyCache(_KernelCache):
    _impl_class = _ReadOnlyImplementation


class LazyCache:
    """Stands in for numba's cache of one function, and opens it when numba first uses it."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Return the compiled function from the installation's cache, or else from the user's; None if neither has it."""
        installed = self._open(_ReadOnlyCache, installed_folder()).load_overload(signature, context)
        return installed or self._cache.load_overload(signature, context)

    @functools.cached_property
    def _cache(self) -> Any:
        return self._open(_KernelCache, current_folder())

    def _open(self, cache_class: Any, folder: Path | None) -> Any:
        if folder is None:
            return NullCache()
        # numba has no argument for the folder. The setting is restored because other packages use numba too.
        configured, numba.config.CACHE_DIR = numba.config.CACHE_DIR, str(folder)
        try:
            return cache_class(self._function)
        except RuntimeError:  # the function has no source file
            return NullCache()
        finally:
            numba.config.CACHE_DIR = configured

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._cache, name)


def kernel_sources() -> list[Path]:
    """Return the files that determine the behaviour of the kernels."""
    return [Path(path) for path in list_source_files() if path.endswith(INCLUDED_FILES) or _has_kernels(path)]


def _has_kernels(path: str) -> bool:
    with open(path, "rb", buffering=0) as file:
        return KERNEL_IMPORT in file.readall()


def kernel_digest(files: Iterable[Path]) -> str:
    """Return a digest of numba's version and of the files' names and contents."""
    digest = hashlib.sha256(numba.__version__.encode())
    for file in files:
        content = file.read_bytes()
        digest.update(f"{file.name}:{len(content)}:".encode() + content)
    return digest.hexdigest()[:16]


@functools.cache
def loaded_digest() -> str | None:
    """Return the digest of the kernels that this process has loaded, None if it is not known."""
    sources = kernel_sources()
    digest = kernel_digest(sources)
    # After an edit or upgrade, the files differ from the code that this process has loaded. Its machine code must not be
    # stored under their digest.
    return None if any(_IMPORT_TIME_NS < source.stat().st_mtime_ns <= time.time_ns() for source in sources) else digest


@functools.cache
def installed_folder() -> Path | None:
    """Return the cache folder that came with the installation, if it has one for these kernels."""
    if (digest := loaded_digest()) is None:
        return None
    folder = Path(sys.prefix, "share", "fluvial", "kernels", digest)
    return folder if os.access(folder, os.R_OK | os.X_OK) else None


@functools.cache
def current_folder() -> Path | None:
    """Return this process's cache folder, None if it cannot use one."""
    if (digest := loaded_digest()) is None:
        return None
    for root in _roots():
        try:
            claim_folder(root / digest)
        except OSError:  # not writable
            continue
        remove_unused_folders(root)
        return root / digest
    return None


def claim_folder(folder: Path) -> int:
    """Create a cache folder and protect it from deletion until the process ends or the returned descriptor is closed."""
    folder.mkdir(parents=True, exist_ok=True)
    os.utime(folder)
    descriptor = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o666)
    with contextlib.suppress(OSError):  # a file system without locks, on which nothing is deleted either
        fcntl.flock(descriptor, fcntl.LOCK_SH)
    return descriptor


def remove_unused_folders(root: Path) -> None:
    """Delete the least recently used cache folders, except those that a running process has claimed."""
    with contextlib.suppress(FileNotFoundError):  # another process is deleting them
        folders = sorted(root.iterdir(), key=lambda folder: folder.stat().st_mtime, reverse=True)
        for folder in folders[RETAINED_FOLDERS:]:
            with contextlib.suppress(OSError), (folder / LOCK_FILE).open("a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)


def _roots() -> Iterator[Path]:
    """Yield the folders that may contain cache folders, best first."""
    if configured := os.environ.get("NUMBA_CACHE_DIR"):
        yield Path(configured) / "fluvial"
    yield cache_dir() / "kernels"
    with contextlib.suppress(OSError, FluvialError):
        yield private_folder("kernels")
