"""The compiled loops with which `fluvial.sinks.rows` turns the columns of a sink's records into CQL batches.

`group_spans` finds the rows with the same partition key or primary key. Rows are then assembled a column at a time: `add_lengths`
adds up the size of each row, the caller allocates one buffer, and `put_cells` appends a column's cell to each row. `put_lists`
encodes the cells of a list column before that. Finally, `cut_batches` divides the rows into batches.

``buffer``, ``start`` and ``length`` are the arrays of `Spans`. A cell with a negative length, such as `UNSET`, has no bytes.
``rows`` has the indexes of the chosen cells, in the order of the output.
"""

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
    """Add the length of the cell ``rows[i]`` to ``size[i]``, the size of output row i."""
    for i in range(len(rows)):
        size[i] += max(length[rows[i]], 0)


@brief_kernel
def put_cells(out, at, buffer, start, length, rows, length_bytes, tail):
    """Write the cell ``rows[i]`` to ``out`` at the position ``at[i]``, and advance that position to the end of the cell.

    Each cell is preceded by its big-endian length in ``length_bytes`` bytes (0, 2 or 4), and followed by ``tail`` zero bytes.
    """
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
    """Write list i to ``out`` at ``at[i]``: the number of items as an int32, and then each item after its int32 length.

    The items of list i are the spans from ``offsets[i]`` to ``offsets[i + 1]``.
    """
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
    """Give equal spans the same number in ``groups``, counted from 0 by first appearance. Return the number of groups.

    ``table`` is working memory for a hash table (FNV-1a with linear probing), which holds the first span of each group. It must
    be filled with −1, and its length must be a power of two that exceeds the number of spans.
    """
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
    """Divide rows that are ordered by Cassandra partition into CQL batches, and return the number of batches.

    ``edges`` gets the first row of each batch, followed by the number of all rows. Partition p has ``sizes[p]`` rows, and
    ``owners[p]`` is the number of a replica that stores it. Row i has the bytes from ``starts[i]`` to ``starts[i + 1]``, and
    ``row_overhead`` more in a mutation.

    Each partition is cut into "chunks" of at most ``max_rows``. Consecutive chunks for the same replica share a batch, within the
    limits `SHARED_PARTITIONS` and `SHARED_BYTES`.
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
