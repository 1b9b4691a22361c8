"""Devices send numbered events through gateways while devices, gateways, connections and the broker fail.

Every acknowledged event must be in the log, and a worker must count each event once.
"""

import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from confluent_kafka import KafkaException

from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.errors import FluvialError
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from support.commands import environment
from support.deployment import READING, created_topics, declare, minute_pipeline, process_topic
from support.gateway_process import GatewayProcess
from support.programs import FLUVIAL
from support.proxy import Proxy
from support.settings import configured
from support.transport import ends
from support.trials.checks import read_topic
from support.trials.device import START_MS, STEP_MS
from support.trials.report import Outcome
from support.trials.trial import Trial

ROW, TITLE = 24, "devices, gateways, connections and the broker fail"
DEVICE = Path(__file__).with_name("device.py")
# On a busy machine, devices would finish before a fault. They may send this number of events more than it waits for.
LEAD = 1_000
NETWORK_FAULTS = ("cut", "reset", "half_close", "delay")


class DeviceTrial(Trial):
    """A trial with ``events`` in total. The seed decides how many records the log has at each fault, and what it affects."""

    def __init__(
        self, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None, *, events: int, devices: int,
        kills: int, cuts: int, broker_kills: int = 0,
    ) -> None:  # fmt: skip
        super().__init__(Outcome(ROW, TITLE, seed, events // devices * devices), settings, folder, cluster)
        worker, self.catalog = declare([minute_pipeline(self.name)], self.folder)
        self.settings = configured(self.settings, worker=worker)
        (self.topic,) = self.catalog.table_topics
        self.events_per_device = events // devices
        self.devices = [f"device-{i}" for i in range(devices)]
        self.gateways = ["gateway-0", "gateway-1"]
        kinds = ["device", "gateway"] * kills + ["broker"] * broker_kills
        kinds += [NETWORK_FAULTS[i % len(NETWORK_FAULTS)] for i in range(cuts)]
        self.planned = sorted((self.rng.randrange(events // 50, events * 9 // 10), kind) for kind in kinds)

    def run_phases(self, stack: ExitStack) -> None:
        """Start gateways and devices, inject each fault when the log is long enough, and check the log."""
        stack.enter_context(created_topics(self.settings, self.catalog))
        # Other tests on these servers use another file of pseudonym keys, which these gateways must not displace.
        gateways = [GatewayProcess(self.settings, self.folder, FLUVIAL_GATEWAY__PSEUDONYMS="") for _ in self.gateways]
        for name, gateway in zip(self.gateways, gateways, strict=True):
            host, _, port = gateway.http_url.removeprefix("http://").rpartition(":")
            self.proxies[name] = stack.enter_context(Proxy((host, int(port))))
            self.processes.add(name, (FLUVIAL, "gateway"), gateway.environment)
        key = gateways[0].keys.add("devices", (self.topic,))
        for name in self.gateways:
            self.processes.start(name)
        assert self.wait_until(lambda: all(g.ready() for g in gateways), 300), self.processes.violations
        urls = ",".join(f"http://127.0.0.1:{p.port}" for p in self.proxies.values())
        for name in self.devices:
            command = (sys.executable, DEVICE, urls, key, self.topic, name, str(self.events_per_device), self.folder)
            self.processes.add(name, command, environment(self.settings))
            self.processes.by_name[name].finishes = True
        self._send()
        self._check()

    def _send(self) -> None:
        seconds = 600 + self.outcome.events / 1_000
        self._limit_devices(self.planned[0][0])
        for name in self.devices:
            self.processes.start(name)
        for records, kind in self.planned:
            self._limit_devices(records)
            assert self.wait_until(lambda n=records: self._logged() >= n, seconds), self._last_logs()
            self._inject(kind)
        self._limit_devices(self.outcome.events)
        assert self.wait_until(lambda: all(self.processes.by_name[d].stopped for d in self.devices), seconds), (
            self._last_logs()
        )

    def _limit_devices(self, records: int) -> None:
        changed = self.folder / "limit.new"
        changed.write_text(str(records // len(self.devices) + LEAD))
        changed.replace(self.folder / "limit")

    def _inject(self, kind: str) -> None:
        match kind:
            case "device" | "gateway":
                self.kill(self.rng.choice(self.devices if kind == "device" else self.gateways))
            case "broker":
                self.kill_servers(["kafka-1"], 0.2)
            case _:
                self.disturb([self.rng.choice(self.gateways)], kind, 0.1, 1.5)  # type: ignore[arg-type]

    def _logged(self) -> int:
        try:
            return sum(ends(self.settings.kafka, self.topic, self.settings.kafka.partitions))
        except KafkaException, FluvialError:
            return -1  # the broker is unavailable

    def _last_logs(self) -> str:
        return "; ".join(f"{name}: {self.processes.last_log_lines(name)}" for name in self.processes.by_name)

    def _check(self) -> None:
        # Without a broker, a gateway exits with an error. It is restarted until it runs, as by a supervisor.
        if "broker" in {kind for _, kind in self.planned}:
            self.processes.violations = [v for v in self.processes.violations if not v.startswith("I6: gateway")]
        o = self.outcome
        values, repeats = self._values()
        acknowledged = sum(self._check_device(device, values[device]) for device in self.devices)
        if acknowledged < o.events * 9 // 10:
            self.add_violation(f"the devices recorded only {acknowledged:,} acknowledgements")
        self._check_worker(process_topic(self.settings, self.catalog, self.topic), repeats)
        o.seen = {"duplicates in the log": repeats, "acknowledgements recorded": acknowledged}

    def _values(self) -> tuple[dict[str, dict[int, int]], int]:
        """Return the logged event values by device and sequence number, and the number of duplicates.

        I1, I5: all events with the same identity must be equal. Apart from duplicates, each device's events must be in order.
        """
        values, last, repeats = defaultdict[str, dict[int, int]](dict), defaultdict[str, int](int), 0
        for message in (m for m in read_topic(self.settings.kafka, self.topic) if not m.is_mark):
            event = read_datum(message.value, READING)
            device, sequence, value = event["sensor_id"], event["sequence"], int(event["value"])
            if sequence in values[device]:
                repeats += 1
            elif sequence < last[device]:
                self.add_violation(f"I5: {device}: {sequence} is after {last[device]} in the log")
            last[device] = max(sequence, last[device])
            if values[device].setdefault(sequence, value) != value:
                self.add_violation(f"I1: {device}: {sequence} has the values {values[device][sequence]} and {value}")
            if ms_from_datetime(event["event_time"]) != START_MS + value * STEP_MS:
                self.add_violation(f"I1: {device}: {sequence} has a different event time than was sent")
        return values, repeats

    def _check_device(self, device: str, values: dict[int, int]) -> int:
        """I1: check that all events of a device are in the log once. Return the number of recorded acknowledgements."""
        if sorted(values.values()) != list(range(self.events_per_device)):
            missing = set(range(self.events_per_device)) - set(values.values())
            twice = len(values) - len(set(values.values()))
            self.add_violation(f"I1: {device}: {len(missing)} events are not in the log, {twice} are in it twice")
        acknowledged = 0
        for line in (self.folder / f"{device}.acknowledged").read_text().splitlines():
            first, last = map(int, line.split())
            acknowledged += last - first + 1
            if lost := [n for n in range(first, last + 1) if n not in values]:
                self.add_violation(f"I1: {device}: acknowledged but not in the log: {lost[:5]}")
        return acknowledged

    def _check_worker(self, ledger: Sequence[LedgerLine], repeats: int) -> None:
        """I4: check that a worker's ledger counts every event once, and every repeated one as a duplicate."""
        events = self.outcome.events
        expected = {"aggregated": events, "duplicates": repeats, "dead_lettered": 0}
        found = {name: sum(getattr(line, name) for line in ledger if line.topic == self.topic) for name in expected}
        if found != expected:
            self.add_violation(f"I4: the worker counted {found}, expected {expected}")
        if not all(line.adds_up and line.covered == line.end for line in ledger):
            self.add_violation("I4: the ledger does not add up, or does not cover the log")
