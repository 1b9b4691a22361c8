"""Decodes Avro data into columns: an interpreter that runs a program on the bytes of each row.

With an interpreter, numba compiles one loop that serves all schemas. `decode_program` translates each writer schema into a
program, and the `Decoder` calls `decode` with one array that has the programs for all of them. Nothing here allocates memory per
row or trusts a length.

An instruction is four int64: an operation and the operands a, b and c. Tables of numbers lie between the instructions. An
operation that yields a value writes it to the column with the "slot" a, which is its number among the `Columns` of its kind.
Strings are not copied: a "span" is a start and a length in the input, and the length −1 means null. Enum symbols and default
strings are spans of the "constants", a buffer that belongs to the program.

    LONG, BOOLEAN, DOUBLE, FLOAT   read a value. X_AS_Y converts it; for DOUBLE_AS_LONG, b is its size in bytes
    SPAN, FIXED                    read bytes. SPAN checks that they are UTF-8 unless b is 0, and FIXED takes b bytes
    ENUM                           read an index below c. The table at b has the span of each symbol in the constants
    NULL_…, CONST_…                write null, or the default b. CONST_SPAN has the start b and the length c
    ITEM_…                         like the operation without this prefix, but append the value to the row's list
    OPTION                         read the branch of a nullable value, and jump to b if it is a, the index of null
    UNION                          read a branch below a, and jump to where the table at b says
    LOOP, NEXT                     begin an array or map, and begin its next item of at least b bytes. At the end, jump to a
    SKIP, SKIP_…                   pass over a bytes, or over a value that the reader does not need
    JUMP, FAIL, END                jump to a; reject the row with the error code a; finish the row
"""
# mypy: disable-error-code="untyped-decorator,no-untyped-def"

from typing import NamedTuple

import numpy as np

from fluvial.base.compiling import allocating, inlined, kernel, load_word, non_negative
from fluvial.base.formats.columnar.records import F64, I64, U8, Mask

# The numbers in one instruction, and the deepest nesting of arrays and maps.
WIDTH = 4
MAX_LOOPS = 16

(
    END,
    LONG,
    BOOLEAN,
    DOUBLE,
    FLOAT,
    LONG_AS_DOUBLE,
    SPAN,
    FIXED,
    ENUM,
    NULL_LONG,
    NULL_DOUBLE,
    NULL_SPAN,
    CONST_LONG,
    CONST_DOUBLE,
    CONST_SPAN,
    OPTION,
    UNION,
    JUMP,
    FAIL,
    LOOP,
    NEXT,
    ITEM_SPAN,
    ITEM_ENUM,
    ITEM_DOUBLE,
    ITEM_FLOAT,
    ITEM_LONG_AS_DOUBLE,
    ITEM_CONST_SPAN,
    ITEM_CONST_DOUBLE,
    SKIP_VARINT,
    SKIP_SPAN,
    SKIP_ENUM,
    SKIP,
    DOUBLE_AS_LONG,
) = range(33)

# The error codes of rows. `decode_program.describe_error` has their messages.
(
    OK,
    TRUNCATED,
    VARINT_TOO_LONG,
    BAD_LENGTH,
    BAD_UNION_INDEX,
    BAD_ENUM,
    UNKNOWN_SYMBOL,
    INVALID_UTF8,
    TOO_MANY_ITEMS,
    TRAILING_BYTES,
    BAD_BLOCK_SIZE,
    NULL_VALUE,
    SCHEMA_MISMATCH,
    NO_INTEGER,
) = range(14)

NO_VALUE, NO_MAGIC, TOO_SHORT = -1, -2, -3
# The size of Confluent's frame before each value: a 0 byte and the schema id.
FRAME = 5
_HIGH_BITS = np.uint64(0x8080808080808080)


@allocating
def frame_ids(buffer: U8, start: I64, length: I64) -> I64:
    """Return the schema id of each framed value: int64[n], or NO_VALUE (null), NO_MAGIC, TOO_SHORT."""
    ids = np.empty(len(start), np.int64)
    for row in range(len(start)):
        a = start[row]
        if length[row] < 0:
            ids[row] = NO_VALUE
        elif length[row] < FRAME or a < 0 or a + length[row] > len(buffer):
            ids[row] = TOO_SHORT
        elif buffer[a] != 0:
            ids[row] = NO_MAGIC
        else:
            high = (np.int64(buffer[a + 1]) << 24) | (np.int64(buffer[a + 2]) << 16)
            ids[row] = high | (np.int64(buffer[a + 3]) << 8) | np.int64(buffer[a + 4])
    return ids


@inlined
def _long_varint(buffer, at, end):
    value = np.int64(0)
    shift = 0
    while at < end:
        byte = np.int64(buffer[np.uint64(at)])
        at += 1
        if shift == 63 and byte > 1:
            return np.int64(0), np.int64(-VARINT_TOO_LONG)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return ((value >> 1) & 0x7FFFFFFFFFFFFFFF) ^ -(value & 1), at
        shift += 7
    return np.int64(0), np.int64(-TRUNCATED)


@inlined
def _varint(buffer, at, end):
    """Return a zig-zag varint and the position after it; on errors, the position is the negated error code."""
    if at < end:
        byte = np.int64(buffer[np.uint64(at)])
        if byte < 0x80:
            return (byte >> 1) ^ -(byte & 1), at + 1
    return _long_varint(buffer, at, end)


@inlined
def _double(buffer, at):
    return np.uint64(load_word(buffer, at, 0)).view(np.float64)


@inlined
def _float(buffer, at):
    word = (
        np.uint32(buffer[np.uint64(at)])
        | (np.uint32(buffer[np.uint64(at + 1)]) << np.uint32(8))
        | (np.uint32(buffer[np.uint64(at + 2)]) << np.uint32(16))
        | (np.uint32(buffer[np.uint64(at + 3)]) << np.uint32(24))
    )
    return np.float64(np.uint32(word).view(np.float32))


@inlined
def _is_ascii(buffer, at, end):
    """Whether bytes are certainly ASCII. At the end of the buffer, the answer may be no although they are."""
    if end + 8 > len(buffer):
        return False
    while end - at >= 8:
        if load_word(buffer, at, 0) & _HIGH_BITS:
            return False
        at += 8
    rest = (np.uint64(1) << np.uint64(8 * (end - at))) - np.uint64(1)
    return not load_word(buffer, at, 0) & rest & _HIGH_BITS


@inlined
def _is_utf8(buffer, at, end):
    """Whether bytes are UTF-8 as Unicode defines it (table 3-7): no surrogates, no overlong forms."""
    while at < end:
        lead = buffer[np.uint64(at)]
        if lead < 0x80:
            at += 1
            continue
        if lead < 0xC2 or lead > 0xF4:
            return False
        more = 1 if lead < 0xE0 else (2 if lead < 0xF0 else 3)
        if at + more >= end:
            return False
        second = buffer[np.uint64(at + 1)]
        least = 0xA0 if lead == 0xE0 else (0x90 if lead == 0xF0 else 0x80)
        most = 0x9F if lead == 0xED else (0x8F if lead == 0xF4 else 0xBF)
        if second < least or second > most:
            return False
        for i in range(2, more + 1):
            if buffer[np.uint64(at + i)] & 0xC0 != 0x80:
                return False
        at += more + 1
    return True


class Columns(NamedTuple):
    """The output of `decode`, for n rows. The first index of each array of values is the slot.

    Numbers and spans are [slots, n], the offsets of lists [slots, n + 1], and their items [slots, room]. ``error`` has the error
    code of each row, and ``error_at`` the position of the instruction that has failed.
    """

    longs: I64
    long_valid: Mask
    doubles: F64
    double_valid: Mask
    span_start: I64
    span_length: I64
    string_offsets: I64
    string_start: I64
    string_length: I64
    double_offsets: I64
    double_items: F64
    error: U8
    error_at: I64


def new_columns(n: int, *, longs: int, doubles: int, spans: int, strings: int, double_lists: int, room: int) -> Columns:
    """Allocate columns for n rows, by number per kind; ``room`` is the total number of items in each list column."""
    return Columns(
        longs=np.empty((longs, n), np.int64),
        long_valid=np.ones((longs, n), np.bool_),
        doubles=np.empty((doubles, n)),
        double_valid=np.ones((doubles, n), np.bool_),
        span_start=np.empty((spans, n), np.int64),
        span_length=np.empty((spans, n), np.int64),
        string_offsets=np.zeros((strings, n + 1), np.int64),
        string_start=np.empty((strings, room if strings else 0), np.int64),
        string_length=np.empty((strings, room if strings else 0), np.int64),
        double_offsets=np.zeros((double_lists, n + 1), np.int64),
        double_items=np.empty((double_lists, room if double_lists else 0)),
        error=np.zeros(n, np.uint8),
        error_at=np.zeros(n, np.int64),
    )


@kernel
def decode(buffer, start, length, entry, code, constants_at, extra_items, loops_scratch, first, out):
    """Decode the rows from ``first`` on into ``out``. Return the number of all rows, or the first row that is not decoded.

    It stops at a row whose list items might not fit. The caller then enlarges ``out``, and calls it again. A row that fails gets
    an error code and blank values, and the next row follows.

    ``start`` and ``length`` locate each row's Avro data in ``buffer``, without the frame. ``entry`` has the position in ``code``
    of each row's program, or −1 to leave the row blank. ``constants_at`` says where the constants begin in the buffer of each
    span column, and then of each column of string lists. ``extra_items`` is the most items that a default can add to a list.
    ``loops_scratch`` is int64[2, MAX_LOOPS], for the remaining items and the end of the current block of each open array or map.
    """
    longs, long_valid, doubles, double_valid = out.longs, out.long_valid, out.doubles, out.double_valid
    span_start, span_length = out.span_start, out.span_length
    string_offsets, string_start, string_length = out.string_offsets, out.string_start, out.string_length
    double_offsets, double_items, error, error_at = out.double_offsets, out.double_items, out.error, out.error_at
    n = len(start)
    n_spans = span_start.shape[0]
    n_strings = string_offsets.shape[0]
    n_doubles = double_offsets.shape[0]
    remaining, block_end = loops_scratch[0], loops_scratch[1]
    for i in range(first, n):
        row = non_negative(i)
        for s in range(n_strings):
            used = string_offsets[s, row]
            if used + length[row] + extra_items > string_start.shape[1]:
                return row
            string_offsets[s, row + 1] = used
        for s in range(n_doubles):
            used = double_offsets[s, row]
            if used + length[row] + extra_items > double_items.shape[1]:
                return row
            double_offsets[s, row + 1] = used
        pc = entry[row]  # the program counter
        at = start[row]
        end = at + length[row]
        loops = -1
        failed = OK
        if pc >= 0 and (at < 0 or end > len(buffer)):
            failed = TRUNCATED
            pc = -1
        while pc >= 0:
            op = code[pc]
            a = non_negative(code[np.uint64(pc + 1)])
            if op == LONG:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                longs[a, row] = value
            elif op == SPAN:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value < 0 or value > end - at:
                    failed = BAD_LENGTH if value < 0 else TRUNCATED
                    break
                stop = at + value
                if code[pc + 2] != 0 and not _is_ascii(buffer, at, stop) and not _is_utf8(buffer, at, stop):
                    failed = INVALID_UTF8
                    break
                span_start[a, row] = at
                span_length[a, row] = value
                at += value
            elif op == DOUBLE:
                if end - at < 8:
                    failed = TRUNCATED
                    break
                doubles[a, row] = _double(buffer, at)
                at += 8
            elif op == OPTION:
                # The usual case: the branch that is not null, whose zigzag form is one byte.
                if at < end and buffer[np.uint64(at)] == 2 - 2 * a:
                    at += 1
                    pc += WIDTH
                    continue
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value == a:
                    pc = code[pc + 2]
                    continue
                if value != 1 - a:
                    failed = BAD_UNION_INDEX
                    break
            elif op == NULL_LONG:
                longs[a, row] = 0
                long_valid[a, row] = False
            elif op == NULL_DOUBLE:
                doubles[a, row] = 0.0
                double_valid[a, row] = False
            elif op == NULL_SPAN:
                span_start[a, row] = 0
                span_length[a, row] = -1
            elif op == JUMP:
                pc = a
                continue
            elif op == END:
                if at != end:
                    failed = TRAILING_BYTES
                break
            elif op in (ENUM, ITEM_ENUM):
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value < 0 or value >= code[pc + 3]:
                    failed = BAD_ENUM
                    break
                symbol = code[pc + 2] + 2 * value
                if code[symbol + 1] < 0:
                    failed = UNKNOWN_SYMBOL
                    break
                if op == ENUM:
                    span_start[a, row] = constants_at[a] + code[symbol]
                    span_length[a, row] = code[symbol + 1]
                else:
                    k = string_offsets[a, row + 1]
                    string_start[a, k] = constants_at[n_spans + a] + code[symbol]
                    string_length[a, k] = code[symbol + 1]
                    string_offsets[a, row + 1] = k + 1
            elif op == LOOP:
                loops += 1
                remaining[loops] = 0
                block_end[loops] = -1
            elif op == NEXT:
                if remaining[loops] == 0:
                    if block_end[loops] >= 0 and block_end[loops] != at:
                        failed = BAD_BLOCK_SIZE
                        break
                    block_end[loops] = -1
                    value, at = _varint(buffer, at, end)
                    if at < 0:
                        failed = -at
                        break
                    if value < 0:  # a negative count is followed by the size of its block in bytes
                        value = -value
                        size, at = _varint(buffer, at, end)
                        if at < 0:
                            failed = -at
                            break
                        if size < 0 or size > end - at:
                            failed = BAD_BLOCK_SIZE
                            break
                        block_end[loops] = at + size
                    if value == 0:
                        loops -= 1
                        pc = a
                        continue
                    if value < 0 or value > (end - at) // code[pc + 2]:
                        failed = TOO_MANY_ITEMS
                        break
                    remaining[loops] = value
                remaining[loops] -= 1
            elif op == ITEM_SPAN:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value < 0 or value > end - at:
                    failed = BAD_LENGTH if value < 0 else TRUNCATED
                    break
                stop = at + value
                if code[pc + 2] != 0 and not _is_ascii(buffer, at, stop) and not _is_utf8(buffer, at, stop):
                    failed = INVALID_UTF8
                    break
                k = string_offsets[a, row + 1]
                string_start[a, k] = at
                string_length[a, k] = value
                string_offsets[a, row + 1] = k + 1
                at += value
            elif op in (ITEM_DOUBLE, ITEM_FLOAT, ITEM_LONG_AS_DOUBLE, ITEM_CONST_DOUBLE):
                number = 0.0
                if op == ITEM_DOUBLE:
                    if end - at < 8:
                        failed = TRUNCATED
                        break
                    number = _double(buffer, at)
                    at += 8
                elif op == ITEM_FLOAT:
                    if end - at < 4:
                        failed = TRUNCATED
                        break
                    number = _float(buffer, at)
                    at += 4
                elif op == ITEM_LONG_AS_DOUBLE:
                    value, at = _varint(buffer, at, end)
                    if at < 0:
                        failed = -at
                        break
                    number = np.float64(value)
                else:
                    number = np.int64(code[pc + 2]).view(np.float64)
                k = double_offsets[a, row + 1]
                double_items[a, k] = number
                double_offsets[a, row + 1] = k + 1
            elif op == BOOLEAN:
                if at >= end:
                    failed = TRUNCATED
                    break
                longs[a, row] = 1 if buffer[np.uint64(at)] != 0 else 0
                at += 1
            elif op == FLOAT:
                if end - at < 4:
                    failed = TRUNCATED
                    break
                doubles[a, row] = _float(buffer, at)
                at += 4
            elif op == LONG_AS_DOUBLE:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                doubles[a, row] = np.float64(value)
            elif op == DOUBLE_AS_LONG:
                width = code[pc + 2]
                if end - at < width:
                    failed = TRUNCATED
                    break
                exact = _double(buffer, at) if width == 8 else _float(buffer, at)
                if not (-(2.0**63) <= exact < 2.0**63 and exact == np.floor(exact)):
                    failed = NO_INTEGER
                    break
                longs[a, row] = np.int64(exact)
                at += width
            elif op == FIXED:
                if end - at < code[pc + 2]:
                    failed = TRUNCATED
                    break
                span_start[a, row] = at
                span_length[a, row] = code[pc + 2]
                at += code[pc + 2]
            elif op in (SKIP_VARINT, SKIP_ENUM):
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if op == SKIP_ENUM and (value < 0 or value >= a):
                    failed = BAD_ENUM
                    break
            elif op == SKIP_SPAN:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value < 0 or value > end - at:
                    failed = BAD_LENGTH if value < 0 else TRUNCATED
                    break
                at += value
            elif op == SKIP:
                if end - at < a:
                    failed = TRUNCATED
                    break
                at += a
            elif op == UNION:
                value, at = _varint(buffer, at, end)
                if at < 0:
                    failed = -at
                    break
                if value < 0 or value >= a:
                    failed = BAD_UNION_INDEX
                    break
                pc = code[code[pc + 2] + value]
                continue
            elif op == CONST_LONG:
                longs[a, row] = code[pc + 2]
            elif op == CONST_DOUBLE:
                doubles[a, row] = np.int64(code[pc + 2]).view(np.float64)
            elif op == CONST_SPAN:
                span_start[a, row] = constants_at[a] + code[pc + 2]
                span_length[a, row] = code[pc + 3]
            elif op == ITEM_CONST_SPAN:
                k = string_offsets[a, row + 1]
                string_start[a, k] = constants_at[n_spans + a] + code[pc + 2]
                string_length[a, k] = code[pc + 3]
                string_offsets[a, row + 1] = k + 1
            else:  # FAIL
                failed = a
                break
            pc += WIDTH
        if failed != OK or entry[row] < 0:
            error[row] = failed
            error_at[row] = pc
            for s in range(longs.shape[0]):
                longs[s, row] = 0
                long_valid[s, row] = False
            for s in range(doubles.shape[0]):
                doubles[s, row] = 0.0
                double_valid[s, row] = False
            for s in range(n_spans):
                span_start[s, row] = 0
                span_length[s, row] = 0
            for s in range(n_strings):
                string_offsets[s, row + 1] = string_offsets[s, row]
            for s in range(n_doubles):
                double_offsets[s, row + 1] = double_offsets[s, row]
    return n
