"""Write a working day of three vans to a file: python generate.py positions.ndjson."""

import json
import random
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

START = datetime(2026, 5, 4, 6, tzinfo=UTC)
TRIPS = {"van-1": 4, "van-2": 3, "van-3": 5}


def generate_positions() -> Iterator[dict[str, Any]]:
    """Yield a position per minute of driving. Some are repeated, and those from a dead spot of each trip come last."""
    rng = random.Random(5)
    delayed = []
    for vehicle, trips in TRIPS.items():
        time = START
        lat = 52.52
        lon = 13.40
        for _ in range(trips):
            time += timedelta(minutes=rng.randint(20, 90))
            for minute in range(rng.randint(20, 45)):
                time += timedelta(minutes=1)
                lat = round(lat + rng.uniform(-0.006, 0.006), 5)
                lon = round(lon + rng.uniform(-0.01, 0.01), 5)
                position = {"vehicle": vehicle, "event_time": time.isoformat(), "lat": lat, "lon": lon}
                if 8 <= minute < 16:
                    delayed.append(position)
                else:
                    yield from [position] * rng.choices((1, 2), (95, 5))[0]
    yield from delayed


if __name__ == "__main__":
    Path(sys.argv[1]).write_text("".join(json.dumps(position) + "\n" for position in generate_positions()))
