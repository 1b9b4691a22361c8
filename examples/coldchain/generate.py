"""Write four hours of three fridges to a file: python generate.py temperatures.ndjson."""

import json
import random
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

START = datetime(2026, 6, 1, 8, tzinfo=UTC)
# The usual temperature of each, and the minutes in which it is 6 °C warmer.
FRIDGES = {"dairy": (4.0, range(230, 240)), "fish": (-21.0, range(200, 240)), "vaccines": (5.0, range(60, 100))}


def generate_temperatures() -> Iterator[dict[str, Any]]:
    """Yield a reading per fridge and five minutes. Some are repeated."""
    rng = random.Random(7)
    for minute in range(0, 240, 5):
        time = START + timedelta(minutes=minute)
        for fridge, (usual, warm_minutes) in FRIDGES.items():
            celsius = round(usual + 6 * (minute in warm_minutes) + rng.uniform(-0.8, 0.8), 1)
            reading = {"fridge": fridge, "event_time": time.isoformat(), "celsius": celsius}
            yield from [reading] * rng.choices((1, 2), (95, 5))[0]


if __name__ == "__main__":
    Path(sys.argv[1]).write_text("".join(json.dumps(temperature) + "\n" for temperature in generate_temperatures()))
