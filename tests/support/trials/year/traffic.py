"""The events of the application, from plain Kafka producers."""

import random
import time
from collections import deque

from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.all_tables import Event
from support.trials.plain_producer import AvroProducer
from support.trials.year.application import MAX_DEFECTS

DEVICES = [f"device-{number:03}" for number in range(100)]
# It has sent nothing for an hour, so it is the only true alert.
RETIRED_DEVICE = "retired"
BUILDINGS = ("east", "north", "south", "west")
PEOPLE = [f"person-{number:02}" for number in range(20)]
READINGS_PER_STEP = 3
UNRELIABLE_SHARE = 0.005
# So often, a step also has a reading of the last day, whose files may have left the cache.
OLD_READING_SHARE = 0.005
OPEN_REPAIRS = 20
# Fewer than the queue of a producer holds.
EVENTS_PER_FLUSH = 20_000


class ReadingProducer(AvroProducer):
    """Fills the tables of ``buildings.sql``."""

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random) -> None:
        super().__init__(settings, catalog, {"readings": "device", "devices": "device"}, rng)

    def send_history(self, count: int) -> None:
        """Send all devices, so many readings of the last day, and one of now from each working device."""
        now_ms = time.time_ns() // 1_000_000
        for device in (*DEVICES, RETIRED_DEVICE):
            building = self._rng.choice(BUILDINGS)
            self.send("devices", {"device": device, "building": building, "max_celsius": 25.0, "event_time": now_ms})
        self.send("readings", _draw_reading(RETIRED_DEVICE, now_ms - HOUR_MS))
        for number, time_ms in enumerate(range(now_ms - DAY_MS, now_ms, DAY_MS // count)):
            self.send("readings", _draw_reading(DEVICES[number % len(DEVICES)], time_ms))
            if number % EVENTS_PER_FLUSH == 0:
                self._flush()
        for device in DEVICES:
            self.send("readings", _draw_reading(device, time.time_ns() // 1_000_000))
        self._flush()

    def step(self, now_ms: int) -> None:
        for device in self._rng.sample(DEVICES, READINGS_PER_STEP):
            self.send_unreliably("readings", _draw_reading(device, now_ms), UNRELIABLE_SHARE)
        if self._rng.random() < OLD_READING_SHARE:
            self.send("readings", _draw_reading(self._rng.choice(DEVICES), now_ms - self._rng.randrange(DAY_MS)))


def _draw_reading(device: str, time_ms: int) -> Event:
    """Equal identities get equal values. These are random, so that their files are large."""
    rng = random.Random(f"{device} {time_ms}")
    return {
        "device": device,
        "event_time": time_ms,
        "power": rng.uniform(0, 1_002),
        "celsius": rng.uniform(15, 30),
        "state": "off" if rng.random() < 0.01 else "heating",
    }


class InspectionProducer(AvroProducer):
    """Adds a fleet of devices with random ids, and inspects any of them. So most events need state that has long been idle."""

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random) -> None:
        super().__init__(settings, catalog, {"inspections": "device", "devices": "device"}, rng)
        self._fleet: list[str] = []

    def send_history(self, count: int) -> None:
        """Send so many devices, each with an inspection of the last day."""
        now_ms = time.time_ns() // 1_000_000
        self._fleet = [f"{number:012x}" for number in self._rng.sample(range(1 << 48), count)]
        for number, device in enumerate(self._fleet):
            building = self._rng.choice(BUILDINGS)
            self.send("devices", {"device": device, "building": building, "max_celsius": 25.0, "event_time": now_ms})
            self.send("inspections", self._draw_inspection(device, now_ms - DAY_MS + number * DAY_MS // count))
            if number % EVENTS_PER_FLUSH == 0:
                self._flush()
        self._flush()

    def step(self, now_ms: int) -> None:
        inspection = self._draw_inspection(self._rng.choice(self._fleet), now_ms)
        self.send_unreliably("inspections", inspection, UNRELIABLE_SHARE)

    def _draw_inspection(self, device: str, time_ms: int) -> Event:
        return {"device": device, "event_time": time_ms, "defects": self._rng.randint(0, MAX_DEFECTS)}


class OfficeProducer(AvroProducer):
    """Fills the tables that come later."""

    def __init__(self, settings: Settings, catalog: Catalog, rng: random.Random) -> None:
        super().__init__(settings, catalog, {"transfers": "payer", "repairs": "ticket", "visits": "person"}, rng)
        self._open_repairs: deque[Event] = deque()

    def step(self, now_ms: int) -> None:
        payer, payee = self._rng.sample(PEOPLE, 2)
        cents = self._rng.randrange(1, 10_000)
        self.send("transfers", {"payer": payer, "event_time": now_ms, "payee": payee, "cents": cents})
        repair = {"ticket": f"ticket-{now_ms}", "revision": 1, "is_done": False, "event_time": now_ms}
        self.send_unreliably("repairs", repair, UNRELIABLE_SHARE)
        self._open_repairs.append(repair)
        if len(self._open_repairs) > OPEN_REPAIRS:
            self.send("repairs", self._open_repairs.popleft() | {"revision": 2, "is_done": True})
        if self._rng.random() < 0.1:
            self.send_visit(payer, self._rng.randrange(1, 10), now_ms)

    def send_visit(self, person: str, floors: int, time_ms: int | None = None) -> None:
        """It may be called in any thread."""
        visit = {"person": person, "building": BUILDINGS[floors % len(BUILDINGS)], "floors": floors}
        self.send("visits", visit | {"event_time": time_ms or time.time_ns() // 1_000_000})
