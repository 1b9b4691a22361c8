"""The object store behind ``storage.url``, in memory, with latency and outages."""

import random
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO

from fluvial.base.archive.objects import StoredObject
from fluvial.testing.loop import Process, VirtualLoop, current_process
from support.simulated import blocking

LATENCY_SECONDS = (0.001, 0.02)


class SimulatedStore:
    """A `FileClient`. A request that an outage interrupts may have taken effect."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self.files: dict[str, bytes] = {}
        # By the kind of request.
        self.successes = Counter[str]()
        self.failures = Counter[str]()
        # Those of files that the same process has uploaded.
        self.repeated_downloads = 0
        self._uploads: set[tuple[Process | None, str]] = set()
        self._loop = loop
        self._rng = rng
        self._unavailable_until = 0.0

    def interrupt(self, seconds: float) -> None:
        self._loop.trace.note(f"the store is unavailable for {seconds:.0f} s")
        self._unavailable_until = max(self._unavailable_until, self._loop.time() + seconds)

    def folders(self, path: str) -> list[str]:
        inner_paths = [file.path.removeprefix(f"{path}/") for file in self.objects(path)]
        return sorted({inner_path.partition("/")[0] for inner_path in inner_paths if "/" in inner_path})

    def objects(self, path: str) -> list[StoredObject]:
        with self._request("list"):
            names = sorted(name for name in self.files if name.startswith(f"{path}/"))
            return [StoredObject(name, len(self.files[name]), "") for name in names]

    def chunks(self, path: str) -> list[bytes]:
        with self._request("download" if path.endswith(".parquet") else "read"):
            if path not in self.files:
                raise FileNotFoundError(path)
            self.repeated_downloads += path.endswith(".parquet") and (current_process(), path) in self._uploads
            return [self.files[path]]

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        with self._request("create"):
            is_new = path not in self.files
            self.files.setdefault(path, data.read())
            self._uploads.add((current_process(), path))
            return is_new

    def delete(self, path: str) -> None:
        with self._request("remove" if path.endswith(".parquet") else "delete"):
            self.files.pop(path, None)

    @contextmanager
    def _request(self, kind: str) -> Iterator[None]:
        self._transmit(kind)
        yield
        self._transmit(kind)
        self.successes[kind] += 1

    def _transmit(self, kind: str) -> None:
        blocking.sleep_in_any_thread(self._rng.uniform(*LATENCY_SECONDS))
        if self._loop.time() < self._unavailable_until:
            self.failures[kind] += 1
            raise ConnectionError("a simulated outage")
