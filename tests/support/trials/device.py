"""Send numbered events with the client, as a device that may be killed and restarted: URLS KEY TOPIC NAME EVENTS FOLDER.

Event number i has the value i. The numbers of acknowledged events are appended to a file in FOLDER. The file ``limit`` there
says how many events the device may send so far.
"""

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from fluvial.client import Client, sender
from fluvial.client.outbox import BufferedEvent, Outbox

START_MS, STEP_MS = 1_767_225_600_000, 10
CHUNK = 200


def main(urls: str, key: str, topic: str, name: str, events: int, folder: Path) -> None:
    """Send the events that were not sent yet, and return when all are acknowledged."""
    sender.MAX_DELAY_SECONDS = 1.0
    _record_acknowledgements(folder / f"{name}.acknowledged")
    with Client(
        urls.split(","), key=key, topic=topic, buffer=folder / f"{name}.db", most=20_000, batch_seconds=0.02,
        timeout_seconds=10.0,
    ) as client:  # fmt: skip
        while (position := client.position) < events:
            if position >= int((folder / "limit").read_text()):
                time.sleep(0.01)
                continue
            end = min(events, position + CHUNK)
            chunk = [
                {
                    "sensor_id": name,
                    "site": "ledger",
                    "metric": "n",
                    "event_time": START_MS + i * STEP_MS,
                    "value": float(i),
                }
                for i in range(position, end)
            ]
            client.send(*chunk, position=end)
        client.flush()
        assert client.refused == client.dropped == 0, client.rejected()[:3]


def _record_acknowledgements(path: Path) -> None:
    """Append the first and last number of acknowledged events to a file before the outbox deletes the events."""
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    settle = Outbox.settle

    def settle_and_record(
        self: Outbox, accepted: Sequence[BufferedEvent], rejected: Sequence[tuple[BufferedEvent, str]]
    ) -> None:
        if accepted:
            assert accepted[-1].number - accepted[0].number == len(accepted) - 1
            os.write(file, f"{accepted[0].number} {accepted[-1].number}\n".encode())
        settle(self, accepted, rejected)

    Outbox.settle = settle_and_record  # type: ignore[method-assign]


if __name__ == "__main__":
    main(*sys.argv[1:5], int(sys.argv[5]), Path(sys.argv[6]))
