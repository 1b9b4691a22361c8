"""`njit` for this package's kernels, with a compile cache that is invalidated when any kernel changes.

numba's own cache only checks the file of the compiled function. After a change in a *called* function of another file it
keeps using the old machine code, which gives wrong results or crashes the process. So the cache folder is named by a digest
of all kernel sources. It is in the user's cache directory, unless NUMBA_CACHE_DIR is set.
"""

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numba
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from fluvial.paths import cache_dir

_OPTIONS: dict[str, Any] = {"nogil": True, "no_cfunc_wrapper": True}
# For functions that allocate no arrays. Without numba's reference counting, which costs two atomic instructions per array
# argument, they take half the time.
kernel = njit(cache=True, _nrt=False, **_OPTIONS)
# For functions that allocate arrays. Other kernels may call them.
allocating = njit(cache=True, _nrt=True, **_OPTIONS)
# For functions that only kernels can call. Converting arguments from Python takes longer to compile than most functions.
internal = njit(_nrt=False, no_cpython_wrapper=True, **_OPTIONS)
# The same for small functions in inner loops, where passing arguments would take most of the time.
inlined = njit(_nrt=False, no_cpython_wrapper=True, forceinline=True, **_OPTIONS)

FOLDERS = ("fluvial", "fluvial.schemas", "fluvial.producers", "fluvial.stream_apps", "fluvial.sinks")
# Kernel files import from this module. The files in `TAKEN` contain constants that kernels use.
MARK = b"fluvial.compiling import"
TAKEN = frozenset({"layout.py"})
KEPT = 8


def _address(context: Any, builder: Any, signature: Any, args: Any, bits: int) -> Any:
    """Return a pointer to an integer of this width, for the arguments (array, row, offset in bytes)."""
    array = context.make_array(signature.args[0])(context, builder, args[0])
    row, offset = (context.cast(builder, args[i], signature.args[i], types.intp) for i in (1, 2))
    first = builder.bitcast(builder.gep(array.data, [row]), ir.IntType(8).as_pointer())
    return builder.bitcast(builder.gep(first, [offset]), ir.IntType(bits).as_pointer())


def _is_flat(array: Any) -> bool:
    return bool(array.ndim == 1 and array.layout == "C")


@intrinsic
def prefetch(typingctx, array, row, offset):
    """Prefetch the cache line at a byte offset from a row. This is only a hint: it cannot change a result."""

    def codegen(context, builder, signature, args):
        address, number = _address(context, builder, signature, args, 8), ir.IntType(32)
        kind = ir.FunctionType(ir.VoidType(), [address.type, number, number, number])
        hint = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0i8")
        builder.call(hint, [address, number(1), number(3), number(1)])
        return context.get_dummy_value()

    return types.void(array, row, offset), codegen


@intrinsic
def load_word(typingctx, array, row, offset):
    """Return the 8 bytes at a byte offset from a row of a contiguous array, as a uint64. Bounds are not checked."""

    def codegen(context, builder, signature, args):
        return builder.load(_address(context, builder, signature, args, 64), align=1)

    return (types.uint64(array, row, offset), codegen) if _is_flat(array) else None


@intrinsic
def store_word(typingctx, array, row, offset, word):
    """Write a uint64 to where `load_word` reads it."""

    def codegen(context, builder, signature, args):
        builder.store(args[3], _address(context, builder, signature, args, 64), align=1)
        return context.get_dummy_value()

    return (types.void(array, row, offset, types.uint64), codegen) if _is_flat(array) else None


@intrinsic
def leading_zeros(typingctx, word):
    """Return the number of leading zero bits of a uint64."""

    def codegen(context, builder, signature, args):
        return builder.ctlz(args[0], cgutils.false_bit)

    return types.int64(types.uint64), codegen


@intrinsic
def non_negative(typingctx, index):
    """Return an index that cannot be negative. The compiler then omits the code for indices that count from the end."""

    def codegen(context, builder, signature, args):
        return builder.and_(args[0], args[0].type((1 << 63) - 1))

    return types.int64(types.int64), codegen


def kernel_sources() -> list[Path]:
    """Return the files that determine the behaviour of the kernels."""
    folders = {Path(p) for name in FOLDERS if (s := find_spec(name)) for p in s.submodule_search_locations or ()}
    files = sorted({f for folder in folders for f in folder.rglob("*.py")})
    return [f for f in files if f.name in TAKEN or MARK in f.read_bytes()]


def kernel_digest(files: Iterable[Path]) -> str:
    """Return a digest of numba's version and of the files' names and contents."""
    whole = hashlib.sha256(numba.__version__.encode())
    for f in files:
        whole.update(f"{f.name}:{f.stat().st_size}:".encode() + f.read_bytes())
    return whole.hexdigest()[:16]


def _use_own_cache() -> None:
    if os.environ.get("NUMBA_CACHE_DIR"):
        return
    kernels = cache_dir() / "kernels"
    mine = kernels / kernel_digest(kernel_sources())
    with contextlib.suppress(OSError):  # not writable: numba then uses another directory
        if not mine.exists():
            mine.mkdir(parents=True)
            others = sorted((d for d in kernels.iterdir() if d != mine), key=lambda d: d.stat().st_mtime, reverse=True)
            for old in others[KEPT - 1 :]:
                shutil.rmtree(old, ignore_errors=True)
        numba.config.CACHE_DIR = str(mine)


_use_own_cache()
