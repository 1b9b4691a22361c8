"""Seeded rows for ``fleet.sql`` and ``wikipedia.sql`` in tests/data/retained_applications. Every alert fires.

To try them by hand, this writes a file for `fluvial import` for each table, with events up to the present:

    python tests/support/application_events.py FOLDER
"""

import json
import random
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

Row = dict[str, Any]

FOLDER = Path(__file__).parents[1] / "data" / "retained_applications"
TIRED_TRUCK = 1
EMPTY_TRUCK = 2
SILENT_TRUCK = 3
UNSEEN_TRUCK = 12
CONTESTED_PAGE = "Zürich"


def read_application(name: str) -> str:
    return (FOLDER / f"{name}.sql").read_text(encoding="utf-8")


def generate_fleet(seed: int, end: datetime) -> dict[str, list[Row]]:
    """Return the rows of each table, with the telemetry of the 26 hours before a time in random order."""
    rng = random.Random(seed)
    depots = [
        {"depot_id": 1, "name": "Seattle", "lat": 47.6, "lon": -122.3},
        {"depot_id": 2, "name": "Tacoma", "lat": 47.25, "lon": -122.45},
    ]
    trucks = [
        {
            "truck_id": truck,
            "fleet": ("East", "West", "North")[truck % 3],
            "driver": f"driver{truck}",
            "model": ("F-150", "G-2000")[truck % 2],
            "capacity_kg": 1500.0 + 500 * (truck % 4),
        }
        for truck in range(1, UNSEEN_TRUCK + 1)
    ]
    telemetry = [reading for truck in range(1, UNSEEN_TRUCK) for reading in _drive(rng, truck, end)]
    return {"depots": depots, "trucks": trucks, "telemetry": _shuffle_and_repeat(rng, telemetry)}


def _drive(rng: random.Random, truck: int, end: datetime) -> list[Row]:
    readings = []
    newest_age = 90 if truck == SILENT_TRUCK else 0
    for age_minutes in range(newest_age, 26 * 60, 9):
        is_resting = truck != TIRED_TRUCK and (age_minutes + 17 * truck) % 180 < 60
        readings.append(
            {
                "time": end - timedelta(minutes=age_minutes),
                "truck_id": truck,
                "lat": rng.uniform(47.2, 47.9),
                "lon": rng.uniform(-122.6, -122.0),
                "speed_kph": 0.0 if is_resting else rng.uniform(30, 110),
                "engine_c": None if rng.random() < 0.05 else rng.gauss(90, 5),
                "fuel_pct": 5 + age_minutes / 20 if truck == EMPTY_TRUCK else rng.uniform(20, 100),
                "cargo_kg": float(rng.randrange(1500)),
            }
        )
    return readings


def generate_wikipedia(seed: int, end: datetime) -> dict[str, list[Row]]:
    """Like `generate_fleet`. No two edits have the same time, and fewer than ten links occur, so no view has ties."""
    rng = random.Random(seed)
    names = [f"editor{number}" for number in range(20)]
    pages = [CONTESTED_PAGE, "東京", *(f"Page {number}" for number in range(28))]
    editors = [
        {
            "editor": name,
            "registered": datetime(2020, 1, 1, tzinfo=UTC) if number % 3 else end - timedelta(days=5 * number + 2),
            "gender": ("female", "male", None)[number % 3],
            "blocked": number == 7,
        }
        for number, name in enumerate(names[:15])
    ]
    watchlist = [{"watcher": name, "page": page} for number, name in enumerate(names[:4]) for page in pages[number::5]]
    edits = [
        {
            "time": end - timedelta(seconds=age_seconds),
            "channel": rng.choice(["#en.wikipedia", "#de.wikipedia"]),
            "page": rng.choice(pages),
            "editor": rng.choice(names),
            "comment": rng.choice([None, "typo", f"see [[{rng.choice(pages[:8])}]] and [[Help|the help]]"]),
            "is_robot": rng.random() < 0.2,
            "delta": rng.randrange(-500, 2000),
        }
        for age_seconds in sorted(rng.sample(range(26 * 3600), 800))
    ]
    for number, edit in enumerate(edits[:6]):
        edit.update(channel="#de.wikipedia", page=CONTESTED_PAGE, editor=names[number % 2], is_robot=False)
    return {"editors": editors, "watchlist": watchlist, "edits": _shuffle_and_repeat(rng, edits)}


def _shuffle_and_repeat(rng: random.Random, events: list[Row]) -> list[Row]:
    events = events + rng.sample(events, len(events) // 20)
    rng.shuffle(events)
    return events


if __name__ == "__main__":
    now = datetime.now(UTC).replace(microsecond=0)
    for table, rows in (generate_fleet(0, now) | generate_wikipedia(0, now)).items():
        lines = (json.dumps(row, default=datetime.isoformat) + "\n" for row in rows)
        Path(sys.argv[1], f"{table}.ndjson").write_text("".join(lines))
