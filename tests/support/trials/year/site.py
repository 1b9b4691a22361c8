"""The site of the lifecycle test with running services, which have random faults."""

import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial

import psutil

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.transport.deployment import read_deployment
from fluvial.errors import FluvialError
from fluvial.operations.audit.views.reference import Row
from fluvial.operations.backups.restore import open_own_storage
from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.checkpoints.table_lists import read_list
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_running_catalog
from support.forked import Process
from support.lifecycle.real_site import RealSite
from support.lifecycle.sites import Kill, LifecycleError, Outcome
from support.trials.ceilings import MB
from support.trials.processes import Processes
from support.trials.year.dashboard import LISTED_ORDERS, Dashboard
from support.trials.year.outages import Troubles
from support.view_deployments import ViewDeployment
from support.waiting import MAX_SECONDS, until

WORKERS_AND_SINKS = ("worker-0", "worker-1", "sink-0", "sink-1")
# The times of kills are chosen for the simulation, whose commands take less time.
KILL_DELAY_FACTOR = 5
OVERLAP_DELAY_SECONDS = 3.0
READ_PATIENCE_SECONDS = 120.0
_API_KEY = re.compile(r"flv_\S+")


class ServiceSite(RealSite):
    """A `Site`. Another thread restarts its processes, and causes faults while it holds ``fault_lock``.

    The test's own requests to the servers hold that lock, so that they meet no absent server.
    """

    TRAFFIC_SECONDS = 0.1
    COMMAND_SECONDS = 900

    def __init__(self, views: ViewDeployment, processes: Processes, troubles: Troubles) -> None:
        super().__init__(views)
        self.dashboard: Dashboard
        self.fault_lock = threading.RLock()
        self.interrupted_commands = 0
        self._processes = processes
        self._troubles = troubles
        self._sender = ThreadPoolExecutor(1)
        self._sending: Future[None] = self._sender.submit(lambda: None)
        self._was_interrupted = False
        self._loss_count = 0

    # --- commands

    def note(self, text: str) -> None:
        """Write the output of commands to a file, and print only its last line."""
        with (self.folder / "commands.log").open("a") as log:
            print(time.strftime("%H:%M:%S"), _API_KEY.sub("(an API key)", text), file=log)
        print(time.strftime("%H:%M:%S"), text.splitlines()[-1], flush=True)

    def run_fluvial(self, arguments: Sequence[str], kill: Kill | None, send_traffic: Callable[[], None]) -> Outcome:
        """A command that fails while a server is away counts as killed. Its repetition meets no faults."""
        began = time.monotonic()
        was_interrupted, self._was_interrupted = self._was_interrupted, False
        with self.fault_lock if was_interrupted else nullcontext():
            delayed_kill = kill and replace(kill, seconds=KILL_DELAY_FACTOR * kill.seconds)
            outcome = super().run_fluvial(arguments, delayed_kill, send_traffic)
        if outcome.exit_code and not was_interrupted and self._troubles.absent_server.has_any_since(began):
            self.interrupted_commands += 1
            self._was_interrupted = True
            return Outcome(None, outcome.output)
        # Otherwise, the gateway may need a further command before it can answer.
        if outcome.exit_code == 0 and _is_main_thread():
            self._sending.result()
        return outcome

    def _accompany(self, command: Process, send_traffic: Callable[[], None]) -> None:
        """Overlapping commands add no traffic, so that only one event at a time awaits its acknowledgement."""
        if _is_main_thread():
            self._keep_sending(send_traffic)
        with suppress(psutil.Error):  # it has just exited
            used_mb = psutil.Process(command.pid).memory_info().rss / MB
            self._processes.peak_mb["commands"] = max(used_mb, self._processes.peak_mb.get("commands", 0.0))

    def send_during(self, change: Callable[[], None], send_traffic: Callable[[], None]) -> None:
        """Send traffic during a change that is no command."""
        with ThreadPoolExecutor(1) as pool:
            changing = pool.submit(change)
            while not wait([changing], self.TRAFFIC_SECONDS).done:
                self._keep_sending(send_traffic)
            changing.result()
        self._sending.result()

    def _keep_sending(self, send_traffic: Callable[[], None]) -> None:
        if self._sending.done():
            self._sending.result()
            self._sending = self._sender.submit(send_traffic)

    def overlap(self, first: Callable[[], None], second: Callable[[], None]) -> None:
        def run_second() -> None:
            time.sleep(OVERLAP_DELAY_SECONDS)
            second()

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run_second)
            first()
            running.result()

    # --- records and rows

    def _read_patiently[Result](self, read: Callable[[], Result]) -> Result:
        """A server that has just returned can still be too slow."""
        with self.fault_lock:
            deadline = time.monotonic() + READ_PATIENCE_SECONDS
            while time.monotonic() < deadline:
                with suppress(FluvialError, *DRIVER_ERRORS):
                    return read()
                time.sleep(MAX_SECONDS)
            return read()

    def read_rows(self, view: str) -> list[Row]:
        return self._read_patiently(partial(super().read_rows, view))

    @contextmanager
    def watch_keys(self, observe: Callable[[Mapping[str, Sequence[object]]], None]) -> Iterator[None]:
        """Leave out what the manual does not promise.

        A view with the ids of an earlier release shows old and new rows side by side when it is rebuilt.
        A restore can set rows back before it catches up.
        """
        loss_count = self._loss_count
        first_generations = self._read_generations_of_former_ids()
        with self.dashboard.watching() as watch:
            yield
        last_generations = self._read_generations_of_former_ids()
        doubled_views = {name for name, _ in first_generations.items() ^ last_generations.items()}
        if has_restored := self._loss_count > loss_count:
            doubled_views |= first_generations.keys()  # a new Kafka counts the generations anew
        for view, keys in watch.readings:
            if view != LISTED_ORDERS or not has_restored:
                observe({view: list(set(keys)) if view in doubled_views else keys})

    def _read_generations_of_former_ids(self) -> dict[str, int]:
        record = self._read_patiently(partial(read_deployment, self.settings))
        views = self._read_patiently(self._read_catalog).views
        return {view.name: record.raised_by(view.name) for view in views if view.id_key is None}

    def _read_catalog(self) -> Catalog:
        return read_running_catalog(self.settings, load_applied_catalog(self.settings))

    def wait_for_views(self, find_differences: Callable[[], Iterable[str]]) -> None:
        """They must be equal as soon as they claim to have all acknowledged events."""
        self._wait_until_fresh()
        with self.fault_lock:
            differences = list(find_differences())
        if differences:
            raise LifecycleError("; ".join(differences))
        self._troubles.lost_data.end()
        self._troubles.stopped_services.end()

    def _wait_until_fresh(self) -> None:
        catalog = self._read_patiently(partial(load_applied_catalog, self.settings))
        wait_for_views(self.settings, catalog, [view.name for view in catalog.views], self.COMMAND_SECONDS)

    def wait_for_servers(self) -> None:
        with self.fault_lock:
            pass

    def wait_until_stored(self) -> None:
        with self.fault_lock:
            self._wait_until_fresh()
            tables = self._read_patiently(self._read_catalog).tables.values()
            logs = self._read_patiently(partial(read_logs, self.settings, [table.task_topic for table in tables]))
            storage = open_own_storage(self.settings)

            def is_listed(table: str, partition: int, end_offset: int) -> bool:
                listed = read_list(storage, storage.table_folder(table, partition))
                return (listed.component["next_offset"] if listed else 0) >= end_offset

            ends = [(table.name, *end) for table in tables for end in enumerate(logs[table.task_topic].end_offsets)]
            until(lambda: all(is_listed(*end) for end in ends), self.COMMAND_SECONDS, "the storage has all records")

    # --- services and servers

    def stop_services(self) -> None:
        """There are no faults until `start_services`, because they would start some."""
        self.fault_lock.acquire()
        self._troubles.stopped_services.begin()
        for name in WORKERS_AND_SINKS:
            self._processes.kill_for_good(name)

    def start_services(self) -> None:
        for name, service in self._processes.by_name.items():
            if service.stopped:
                self._processes.start(name)
        self.fault_lock.release()

    def restart(self, kinds: Collection[str]) -> None:
        self.stop_services()
        self.start_services()

    def count_tasks(self) -> int:
        return self._read_patiently(super().count_tasks)

    def add_partitions(self) -> None:
        with self.fault_lock:
            self._troubles.stopped_services.begin()  # unless the deployment has routers
            super().add_partitions()

    def empty(self, systems: Collection[str]) -> None:
        self._loss_count += 1
        self._troubles.lost_data.begin()
        if "kafka" in systems:
            self._processes.kill_for_good("gateway")  # its producer would not outlive a real cluster
        super().empty(systems)

    def _empty_storage(self) -> None:
        storage = open_own_storage(self.settings)
        group_folder = storage.root.partition("/")[0]
        for path in storage.list_sizes(group_folder):
            storage.delete(path)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
