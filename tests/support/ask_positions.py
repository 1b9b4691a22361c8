"""Query positions of consumer groups until FILE exists: ``python ask_positions.py BROKERS GROUP TOPIC FILE``."""

import contextlib
import sys
from pathlib import Path

from fluvial.base.transport.groups import GroupProgress
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings


def main(brokers: str, group: str, topic: str, stop_file: str) -> None:
    n = 0
    while not Path(stop_file).exists():
        with contextlib.suppress(TransportError):
            GroupProgress(KafkaSettings(brokers=brokers)).positions(f"{group}-{n}", [topic])
        n += 1


if __name__ == "__main__":
    main(*sys.argv[1:])
