"""Column names in several rows, as pivot tables and merged cells give them.

        ,hall,    ,cellar,
    time,temp,hum ,temp  ,hum      →  time, hall temp, hall hum, cellar temp, cellar hum

Titles, metadata and units stand in the same places. So rows only count as names if one row does not suffice, or if their
shape shows it.
"""

from collections.abc import Sequence

from fluvial.producers.convert.units import known_unit
from fluvial.producers.files.column_names import QUANTITY_NAME, names_sensor

Row = Sequence[str]


def find_name_rows(rows: Sequence[Row], header: int, measures: Sequence[int]) -> dict[int, list[str]]:
    """Return the rows that together name the measures, by position and with merged cells filled; none if one row does.

    ``rows`` are those above the data, of which ``header`` is the most likely single row of names. ``measures`` are the
    columns to name.
    """
    cells = [[row[column] for column in measures] for row in rows]
    # pandas writes the name of the time column in a row of its own.
    has_index_row = any(rows[-1]) and not any(cells[-1])
    below = [i for i in range(header + 1, len(rows)) if any(cells[i]) and not _are_units(cells[i])]
    if not has_index_row and any(cell.lstrip("-")[:1].isdecimal() for i in below for cell in cells[i]):
        return {}
    # Descriptions below the names also mention quantities, but differ from column to column.
    repeats_quantities = any(_names_quantities(cells[i]) and not _are_unique([cells[i]]) for i in below)
    names_quantities_below = repeats_quantities and not _names_quantities(cells[header])
    is_complete = bool(rows[header][0]) and _are_unique([cells[header]])
    positions = [header] if is_complete and not has_index_row and not names_quantities_below else [header, *below]
    for i in reversed(range(header)):
        is_needed = not _are_unique(_fill_merged([cells[position] for position in positions]))
        has_groups = not rows[i][0] or (names_sensor(rows[i][0]) and _has_groups(cells[i]))
        is_title = sum(map(bool, cells[i])) < 2 and not has_index_row
        if not cells[i][0] or is_title or _are_units(cells[i]) or not (is_needed or has_groups):
            break
        positions.insert(0, i)
    levels = _fill_merged([cells[position] for position in positions])
    return dict(zip(positions, levels, strict=True)) if len(levels) > 1 and _are_unique(levels) else {}


def _has_groups(cells: Row) -> bool:
    """Whether a name spans several columns. Empty cells at the end do not count: metadata has them too."""
    last = max((i for i, cell in enumerate(cells) if cell), default=0)
    return not _are_unique([cells[: last + 1]])


def _are_units(cells: Row) -> bool:
    # Next to B, the letters A and C are names.
    return "B" not in cells and 2 * sum(bool(known_unit(cell)) for cell in cells) > sum(map(bool, cells))


def _names_quantities(cells: Row) -> bool:
    return any(map(QUANTITY_NAME.search, cells))


def _are_unique(levels: Sequence[Row]) -> bool:
    names = list(zip(*levels, strict=True))
    return all(map(any, names)) and len(set(names)) == len(names)


def _fill_merged(levels: Sequence[list[str]]) -> list[list[str]]:
    """Repeat each name in the empty cells to its right, except in the last row."""
    # Long names that are only wrapped have the same words in both rows: "Temp Out", "Hi Temp".
    if set(filter(None, levels[0])) & set(levels[-1]):
        return list(levels)
    return [*map(_fill_rightwards, levels[:-1]), levels[-1]]


def _fill_rightwards(cells: list[str]) -> list[str]:
    filled = cells[:1]
    for cell in cells[1:]:
        filled.append(cell or filled[-1])
    return filled
