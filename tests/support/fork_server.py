"""A program that loads fluvial once, and then forks a process for each command. `support.forked` is its client.

Its standard input is a socket. A request passes two descriptors: a connection, and the file for the command's output.
The connection has three lines of JSON: the command, the pid of its process, and that process's exit status with its CPU time.
"""

import contextlib
import gc
import importlib
import json
import os
import socket
import sys
import threading
from types import ModuleType

PRELOADED_MODULES = (
    "services.together",
    "services.deployed",
    "services.api",
    "services.gateway",
    "stream_apps.declare.sql.statements",
    "stream_apps.plan.views.catalog_views",
    "stream_apps.views.runtime.view_operator",
    "stream_apps.views.runtime.table_operator",
    "stream_apps.views.scheduling.cache_tasks",
    "operations.apply.planning.plan",
    "operations.apply.run",
)
# HTTP clients import them when the first is created.
PRELOADED_PACKAGES = ("httpcore", "httpcore2")
# What views and sinks need, besides the kernels of fetches and of the partitioner.
KERNEL_MODULES = (
    "base.formats.avro.decode_kernel",
    "base.formats.avro.encoder",
    "base.formats.columnar.arrow",
    "base.formats.columnar.hashing",
    "base.formats.columnar.ipc_kernels",
    "base.formats.columnar.keys",
    "base.formats.columnar.strings",
    "base.formats.record_batches",
    "sinks.row_kernels",
    "stream_apps.views.storage.kernels",
)


def preload() -> None:
    """Import the services, and load the machine code that most of them use."""
    from fluvial.cli import build_app
    from fluvial.services.warm_up import compile_declared
    from fluvial.stream_apps.plan.graph import Catalog

    build_app()
    for name in PRELOADED_MODULES:
        importlib.import_module(f"fluvial.{name}")
    for name in PRELOADED_PACKAGES:
        importlib.import_module(name)
    # No view is run: that would start threads, and create a folder that all forks would share.
    compile_declared(Catalog([]))
    for name in KERNEL_MODULES:
        load_cached_kernels(importlib.import_module(f"fluvial.{name}"))
    assert threading.active_count() == 1, f"a fork would lack these threads: {threading.enumerate()}"


def load_cached_kernels(module: ModuleType) -> None:
    """Load each variant of a module's kernels that is in the cache."""
    from numba.core.caching import FunctionCache
    from numba.extending import is_jitted

    for kernel in filter(is_jitted, vars(module).values()):
        cache = getattr(kernel._cache, "_cache", None)  # numba's, behind a `LazyCache`
        if isinstance(cache, FunctionCache):
            for signature, *_ in cache._cache_file._load_index():
                kernel.compile(signature)


def fork_for_requests() -> list[int]:
    """Return the descriptors of each request in a new process. The server itself exits with its client."""
    with socket.socket(fileno=os.dup(0)) as requests:
        while descriptors := socket.recv_fds(requests, 1, 2)[1]:
            if os.fork() == 0:
                return descriptors
            for descriptor in descriptors:
                os.close(descriptor)
            reap_children()
    reap_children()
    sys.exit()


def reap_children() -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def fork_and_report(descriptor: int) -> dict:
    """Return the command in a new process. The calling one reports its end, which only a parent can wait for."""
    with socket.socket(fileno=descriptor) as connection:
        with connection.makefile("rb") as lines:
            command = json.loads(lines.readline())
        if (pid := os.fork()) == 0:
            return command
        try:
            connection.sendall(f"{pid}\n".encode())
            _, status, usage = os.wait4(pid, 0)
            report = {"status": os.waitstatus_to_exitcode(status), "cpu_seconds": usage.ru_utime + usage.ru_stime}
            connection.sendall(f"{json.dumps(report)}\n".encode())
        finally:
            os._exit(0)


def run_command(command: dict, output: int) -> None:
    from fluvial.cli import main

    with open(os.devnull) as no_input:
        os.dup2(no_input.fileno(), 0)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.close(output)
    os.chdir(command["folder"])
    os.environ.clear()
    os.environ.update(command["environment"])
    sys.argv = command["arguments"]
    sys.orig_argv = [sys.executable, *sys.argv]  # with which a service restarts itself
    main()


if __name__ == "__main__":
    gc.disable()
    preload()
    gc.collect()
    gc.freeze()
    gc.enable()
    connection_descriptor, output_descriptor = fork_for_requests()
    run_command(fork_and_report(connection_descriptor), output_descriptor)
