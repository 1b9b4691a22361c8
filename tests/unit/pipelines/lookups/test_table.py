"""The search for the valid version, compared with a loop over all of them."""

import random

import numpy as np
import pytest

from fluvial import Lookup
from fluvial.base.formats.columnar.columns import doubles, longs, spans_from_strings
from fluvial.pipelines.operators.lookup import table as lookup_table
from fluvial.pipelines.operators.lookup.table import NO_VERSION, LookupTable

PRICES = Lookup("prices", "tariff", {"name": "string", "price": "double"})
# Tariff, valid_from, is deleted, offset.
Version = tuple[str, int, bool, int]


def extend(table: LookupTable, versions: list[Version]) -> None:
    tariffs, times, deleted, offsets = zip(*versions, strict=True)
    columns = {
        "tariff": spans_from_strings(tariffs),
        "name": spans_from_strings([None if offset % 5 == 0 else f"é{offset}" for offset in offsets]),
        "price": doubles(offsets),
        "valid_from": longs(times),
        "deleted": longs(deleted),
    }
    table.extend(columns, np.array(offsets), offsets[-1] + 1)


@pytest.mark.parametrize("seed", range(5))
def test_an_event_gets_the_last_version_before_its_time_and_the_position(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookup_table, "MOST_UNKNOWN_KEYS", 2)
    monkeypatch.setattr(lookup_table, "MOST_SHARED_BYTES", 0 if seed % 2 else 1 << 20)
    rng, table, versions = random.Random(seed), LookupTable(PRICES), list[Version]()
    for _ in range(8):
        offsets = sorted(rng.sample(range(table.end, table.end + 30), rng.randint(1, 20)))
        added = [(str(rng.randrange(12)), rng.randrange(-5, 5), rng.random() < 0.2, offset) for offset in offsets]
        extend(table, added)
        versions += added
        events = [(rng.choice([None, *map(str, range(16))]), rng.randrange(-6, 6)) for _ in range(100)]
        keys, times = spans_from_strings([key for key, _ in events]), np.array([time for _, time in events])
        for position in (table.end, rng.randrange(table.end)):
            rows = table.match(keys, times, position)

            fields = table.fields_of(rows)
            names, prices = fields["name"].tolist(), fields["price"]  # type: ignore[union-attr]
            for number, (key, time) in enumerate(events):
                valid = [v for v in versions if v[0] == key and v[1] <= time and v[3] < position]
                _, _, is_deleted, offset = max(valid, key=lambda v: (v[1], v[3]), default=("", 0, True, NO_VERSION))
                assert table.offsets_of(rows)[number] == offset
                assert (prices.valid[number], prices.values[number]) == ((False, 0) if is_deleted else (True, offset))  # type: ignore[union-attr]
                assert names[number] == (None if is_deleted or offset % 5 == 0 else f"é{offset}".encode())
