"""Decorators that compile fluvial's kernels with numba, and intrinsics for them.

Every kernel uses one of the five decorators below, whose comments say when to choose which. `kernel_cache` keeps the machine code
between runs.

An intrinsic is a function for kernels that emits LLVM instructions, for something that numba cannot express or compiles into slow
code. Its first parameter, ``typingctx``, is supplied by numba, and callers leave it out. It returns its signature and a function
that generates the code, or None if it does not accept the types of the arguments.
"""

from collections.abc import Callable
from typing import Any

from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from fluvial.base.compiling.kernel_cache import LazyCache

_OPTIONS: dict[str, Any] = {"nogil": True, "no_cfunc_wrapper": True}


def _with_cache(compile_function: Any) -> Any:
    """Return a decorator that compiles like ``compile_function``, and keeps the result in fluvial's cache instead of numba's."""

    def decorate(function: Callable[..., Any]) -> Any:
        dispatcher = compile_function(function)
        # With `cache=True`, numba would create folders and read the source file while the module is imported.
        dispatcher._cache = LazyCache(function)
        return dispatcher

    return decorate


# For functions that allocate no arrays. Without numba's reference counting, which costs two atomic instructions per array
# argument, they take half the time.
kernel = _with_cache(njit(_nrt=False, **_OPTIONS))
# The same for functions that take microseconds. They keep the GIL: getting it back from a busy thread takes milliseconds.
brief_kernel = _with_cache(njit(_nrt=False, **{**_OPTIONS, "nogil": False}))
# For functions that allocate arrays. Other kernels may call them.
allocating = _with_cache(njit(_nrt=True, **_OPTIONS))
# For functions that only kernels can call. Converting arguments from Python takes longer to compile than most functions.
internal = njit(_nrt=False, no_cpython_wrapper=True, **_OPTIONS)
# The same for small functions in inner loops, where passing arguments would take most of the time.
inlined = njit(_nrt=False, no_cpython_wrapper=True, forceinline=True, **_OPTIONS)


def _address(context: Any, builder: Any, signature: Any, args: Any, bits: int) -> Any:
    """Return a pointer to an integer of this width, for the arguments (array, row, offset in bytes)."""
    array = context.make_array(signature.args[0])(context, builder, args[0])
    row, offset = (context.cast(builder, args[i], signature.args[i], types.intp) for i in (1, 2))
    first = builder.bitcast(builder.gep(array.data, [row]), ir.IntType(8).as_pointer())
    return builder.bitcast(builder.gep(first, [offset]), ir.IntType(bits).as_pointer())


def _is_flat(array: Any) -> bool:
    return bool(array.ndim == 1 and array.layout == "C")


def _as_pointer(builder: Any, address: Any, bits: int = 8) -> Any:
    return builder.inttoptr(address, ir.IntType(bits).as_pointer())


def _emit_prefetch(builder: Any, pointer: Any) -> None:
    """Emit LLVM's prefetch, with the arguments for writing (1), the highest locality (3) and the data cache (1)."""
    number = ir.IntType(32)
    kind = ir.FunctionType(ir.VoidType(), [pointer.type, number, number, number])
    hint = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0i8")
    builder.call(hint, [pointer, number(1), number(3), number(1)])


@intrinsic
def prefetch(typingctx, array, row, offset):
    """Prefetch the cache line at a byte offset from a row. This is only a hint: it cannot change a result."""

    def codegen(context, builder, signature, args):
        _emit_prefetch(builder, _address(context, builder, signature, args, 8))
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
def copy_bytes(typingctx, target, at, source, start, length):
    """Copy bytes between contiguous uint8 arrays that don't overlap. ``length`` is not negative. Bounds are not checked.

    The compiler turns a loop into code for long runs, whose set-up takes longer than copying a name.
    """

    def codegen(context, builder, signature, args):
        def address(array, index):
            data = context.make_array(signature.args[array])(context, builder, args[array]).data
            return builder.gep(data, [args[index]])

        cgutils.raw_memcpy(builder, address(0, 1), address(2, 3), args[4], 1)
        return context.get_dummy_value()

    is_bytes = all(_is_flat(array) and array.dtype == types.uint8 for array in (target, source))
    return (types.void(target, types.int64, source, types.int64, types.int64), codegen) if is_bytes else None


@intrinsic
def prefetch_address(typingctx, address):
    """Like `prefetch`, for any address."""

    def codegen(context, builder, signature, args):
        _emit_prefetch(builder, _as_pointer(builder, args[0]))
        return context.get_dummy_value()

    return types.void(types.int64), codegen


@intrinsic
def load_integer(typingctx, address):
    """Return the int64 at an address. The caller keeps that memory alive."""

    def codegen(context, builder, signature, args):
        return builder.load(_as_pointer(builder, args[0], 64), align=1)

    return types.int64(types.int64), codegen


@intrinsic
def copy_memory(typingctx, target, source, length):
    """Like `copy_bytes`, between two addresses."""

    def codegen(context, builder, signature, args):
        cgutils.raw_memcpy(builder, _as_pointer(builder, args[0]), _as_pointer(builder, args[1]), args[2], 1)
        return context.get_dummy_value()

    return types.void(types.int64, types.int64, types.int64), codegen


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
