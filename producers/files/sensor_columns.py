"""Reads tables that have a group of columns for each sensor, such as "hall temp", "hall hum" and "cellar temp".

For the option ``--sensor-columns``, `SensorColumns` wraps the reader of a file and yields one row for each line and sensor. The
base class `DerivedFile` has the wrapped reader in ``_source``, and the names of the added columns in ``_derived``.
"""

import re
from collections.abc import Iterator, Sequence

from fluvial.producers.files.derived_columns import DerivedFile, unpivot
from fluvial.producers.files.source_files import (
    Chunk,
    ImportFileError,
    LeafColumns,
    MeltedColumn,
    SourceFile,
    list_names,
)

SENSOR = "@sensor"
_SEPARATOR = "[-_ ./:]+"


class SensorColumns(DerivedFile):
    """Turns the columns whose names begin or end with a sensor into one row per sensor, with its name in `SENSOR`.

    The rest of a column's name is its new name.

    Raises:
        ImportFileError: a sensor has no column, or two columns would get the same name.
    """

    def __init__(self, source: SourceFile, sensors: Sequence[str]) -> None:
        self._sensors = list(dict.fromkeys(sensor.strip() for sensor in sensors))
        self._shared = list(source.available())
        # The stored column by new name and sensor.
        self._groups: dict[str, dict[str, str]] = {}
        # "hall 2 temp" belongs to "hall 2", and not to "hall".
        for sensor in sorted(self._sensors, key=len, reverse=True):
            self._add_sensor(source, sensor)
        super().__init__(source, [SENSOR, *self._groups])

    def _add_sensor(self, source: SourceFile, sensor: str) -> None:
        pattern = re.compile(f"{re.escape(sensor)}(?:{_SEPARATOR}(.+))?|(.+?){_SEPARATOR}{re.escape(sensor)}")
        matches = list(filter(None, map(pattern.fullmatch, self._shared)))
        if not matches:
            raise ImportFileError(
                f"--sensor-columns: no column of {source.file.path} begins or ends with {sensor!r}",
                hint=f"columns are {list_names(source.available())}",
            )
        for match in matches:
            name = match[1] or match[2] or "value"
            self._shared.remove(match[0])
            if name in self._shared or sensor in self._groups.setdefault(name, {}):
                raise ImportFileError(
                    f"--sensor-columns: {source.file.path} would have two columns {name!r}", hint="rename one of them"
                )
            self._groups[name][sensor] = match[0]

    def available(self) -> list[str]:
        """Return the columns that belong to no sensor, and the new ones."""
        return [*self._shared, *self._derived]

    def unit(self, column: str) -> str:
        """Return the unit of a column, if all sensors have the same."""
        if column not in self._groups:
            return super().unit(column)
        units = self._units(column)
        return units.pop() if len(units) == 1 else ""

    def _units(self, column: str) -> set[str]:
        return set(map(self._source.unit, self._groups[column].values()))

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the columns that may be measures, by their new names."""
        leaves = self._source.leaves(prefix)
        new_names = {column: name for name, group in self._groups.items() for column in group.values()}
        texts: dict[str, list[str]] = {}
        for column, cells in leaves.texts.items():
            texts.setdefault(new_names.get(column, column), []).extend(cells)
        return LeafColumns(list(dict.fromkeys(new_names.get(column, column) for column in leaves.numbers)), texts)

    def findings(self) -> Sequence[str]:
        """Return the findings of the file, and what the sensors share."""
        mixed = [name for name in self._groups if len(self._units(name)) > 1]
        return (
            *self._source.findings(),
            f"each line is counted once per sensor, with the same {list_names(self._shared)}",
            *(f"the unit of {name} differs between the sensors, so its readings have no unit" for name in mixed),
        )

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        numbers = self.leaves("").numbers if any(m.every_leaf for m in melted) else ()
        melted = [part for m in melted for part in m.expand(self.available(), numbers)]
        names = dict.fromkeys([*columns, *(m.column for m in melted)])
        stacks = {name: list(map(self._groups[name].get, self._sensors)) for name in names if name in self._groups}
        stored = [name for name in names if name not in self._derived]
        stored += [column for name in stacks for column in self._groups[name].values()]
        for chunk in self._source.chunks(stored, ()):
            yield unpivot(chunk, {SENSOR: self._sensors}, stacks, columns, melted)
