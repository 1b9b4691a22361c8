"""Aligned text tables. Without Arrow, so that commands start quickly."""

from collections.abc import Sequence


def aligned_lines(rows: Sequence[Sequence[str]], right: Sequence[bool] = ()) -> list[str]:
    """Return one line per row. ``right`` has a flag per column; without it, all are aligned to the left."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    pads = [str.rjust if flag else str.ljust for flag in right or [False] * len(widths)]
    return ["  ".join(pad(c, w) for c, w, pad in zip(row, widths, pads, strict=True)).rstrip() for row in rows]
