"""Finds epoch numbers whose size shows another unit than that of their column.

Among milliseconds, 864000000 is either January 1970, or 1997 from a producer that writes seconds. Topics with several producers
rely on the second reading, so it applies, and the user is told.
"""

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.records import Mask
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.external.fields import Documents, FieldMapping
from fluvial.producers.files.column_formats import find_epoch_units, sample_epoch_shapes
from fluvial.stream_apps.declare.external import External


class EpochUnits:
    """Checks the time fields of one topic. Thread-safe."""

    def __init__(self, source: External, mapping: FieldMapping, encodings: dict[str, str]) -> None:
        """The unit of each column is kept in ``encodings``."""
        self._encodings = encodings
        is_detected = source.time_unit == "auto" and source.time_format in (None, AUTO)
        paths = [source.fields.get(field.name, field.name) for field in mapping.fields if field.kind == "time"]
        self._positions = {path: mapping.paths.index(path) for path in paths if is_detected and path in mapping.paths}

    def find_others(self, documents: Documents, is_checked: Mask) -> dict[str, Mask]:
        """Return the paths at which some of the checked documents have another unit, each with these documents."""
        others = {}
        for path, position in self._positions.items():
            texts = spans_to_arrow(documents.cells.scalars(position).take(is_checked), pa.large_binary())
            shown_units = find_epoch_units(texts.take(sample_epoch_shapes(texts)))
            entry = f"$unit {path}"
            if shown_units.keys() <= {self._encodings.get(entry)}:
                continue
            units = find_epoch_units(texts)
            counts = {unit: int(has_unit.sum()) for unit, has_unit in units.items()}
            column_unit = self._encodings.setdefault(entry, max(reversed(counts), key=counts.__getitem__))
            units.pop(column_unit, None)
            if units:
                others[path] = np.zeros_like(is_checked)
                others[path][is_checked] = np.logical_or.reduce(list(units.values()))
        return others
