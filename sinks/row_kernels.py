"""The compiled loops of `fluvial.sinks.rows`."""

import numpy as np

from fluvial.base.compiling import brief_kernel, kernel, load_word, non_negative, store_word

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

# Batches over several partitions stay below Cassandra's default thresholds for warnings: 10 partitions, 5 KiB of mutations.
SHARED_PARTITIONS = 10
SHARED_BYTES = 5_000

# In the native protocol, the length of a value that leaves its cell unchanged.
UNSET = -2


@brief_kernel
def add_lengths(size, length, rows):
    """Add the bytes of one cell per row to ``size``."""
    for i in range(len(rows)):
        size[i] += max(length[rows[i]], 0)


@brief_kernel
def put_cells(out, at, buffer, start, length, rows, length_bytes, tail):
    """Write one cell per row at ``at`` (length, bytes, ``tail`` zero bytes) and advance ``at``."""
    for i in range(len(rows)):
        row = non_negative(rows[i])
        a, n, p = non_negative(start[row]), length[row], non_negative(at[i])
        if length_bytes == 4:
            out[p], out[p + 1], out[p + 2], out[p + 3] = n >> 24, n >> 16, n >> 8, n
        elif length_bytes == 2:
            out[p], out[p + 1] = n >> 8, n
        p = non_negative(p + length_bytes)
        if n >= 8:  # the last word may overlap the one before it
            for j in range(0, n - 8, 8):
                store_word(out, p, j, load_word(buffer, a, j))
            store_word(out, p, n - 8, load_word(buffer, a, n - 8))
        else:
            for j in range(n):
                out[p + j] = buffer[a + j]
        p += max(n, 0)
        for b in range(tail):
            out[p + b] = 0
        at[i] = p + tail


@kernel
def put_lists(out, at, offsets, buffer, start, length):
    """Write one list cell per row at ``at``: int32 count, then each item with its int32 length."""
    for i in range(len(offsets) - 1):
        p, count = at[i], offsets[i + 1] - offsets[i]
        for b in range(4):
            out[p + b] = (count >> (8 * (3 - b))) & 0xFF
        p += 4
        for k in range(offsets[i], offsets[i + 1]):
            a, n = start[k], length[k]
            for b in range(4):
                out[p + b] = (n >> (8 * (3 - b))) & 0xFF
            p += 4
            for j in range(n):
                out[p + j] = buffer[a + j]
            p += n


@kernel
def group_spans(buffer, start, length, groups, table):
    """Fill ``groups``, and return their number. ``table`` is an empty hash table: −1, a power of two times."""
    mask = len(table) - 1
    count = 0
    for i in range(len(start)):
        a, n = start[i], length[i]
        h = np.uint64(0xCBF29CE484222325)
        for j in range(n):
            h = (h ^ np.uint64(buffer[a + j])) * np.uint64(0x100000001B3)
        h ^= h >> np.uint64(32)
        p = np.int64(h) & mask
        while table[p] >= 0:
            k = table[p]
            if length[k] == n:
                b = start[k]
                j = 0
                while j < n and buffer[a + j] == buffer[b + j]:
                    j += 1
                if j == n:
                    break
            p = (p + 1) & mask
        if table[p] < 0:
            table[p] = i
            groups[i] = count
            count += 1
        else:
            groups[i] = groups[table[p]]
    return count


@brief_kernel
def cut_batches(sizes, owners, starts, max_rows, row_overhead, edges):
    """Fill ``edges`` with the first row of each batch and the number of all rows; return the number of batches.

    Partitions have ``sizes`` rows each, and are divided into chunks of ``max_rows``. Consecutive small chunks of the same owner
    share a batch. Row i has the bytes from ``starts[i]`` to ``starts[i + 1]``, and ``row_overhead`` more in a mutation.
    """
    batches = row = chunks = batch_bytes = 0
    owner = -1
    for partition in range(len(sizes)):
        end = row + sizes[partition]
        while row < end:
            chunk_rows = min(end - row, max_rows)
            chunk_bytes = starts[row + chunk_rows] - starts[row] + chunk_rows * row_overhead
            if owners[partition] != owner or chunks == SHARED_PARTITIONS or batch_bytes + chunk_bytes > SHARED_BYTES:
                edges[batches] = row
                batches += 1
                chunks = batch_bytes = 0
                owner = owners[partition]
            chunks += 1
            batch_bytes += chunk_bytes
            row += chunk_rows
    edges[batches] = row
    return batches
