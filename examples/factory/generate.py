"""Write two days of three machines to a file: python generate.py states.ndjson."""

import json
import random
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

# The clocks in Berlin change in the night between these days.
START = datetime(2026, 3, 28, tzinfo=UTC)
END = START + timedelta(days=2)
MACHINES = ("lathe", "mill", "press")
# The shortest and longest stay in each state.
MINUTES = {"running": (90, 400), "idle": (10, 60), "fault": (5, 40)}


def generate_states() -> Iterator[dict[str, Any]]:
    """Yield the changes of each machine, in random order."""
    rng = random.Random(6)
    changes = []
    for machine in MACHINES:
        time = START
        state = "running"
        while time < END:
            changes.append({"machine": machine, "event_time": time.isoformat(), "state": state})
            time += timedelta(minutes=rng.randint(*MINUTES[state]))
            state = rng.choice(("idle", "fault")) if state == "running" else "running"
        changes.append({"machine": machine, "event_time": END.isoformat(), "state": "off"})
    rng.shuffle(changes)
    yield from changes


if __name__ == "__main__":
    Path(sys.argv[1]).write_text("".join(json.dumps(state) + "\n" for state in generate_states()))
