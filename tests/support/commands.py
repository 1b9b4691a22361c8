"""Run fluvial's commands in the test process, or in their own process if the test is about the process."""

import io
import logging
import os
import warnings
from collections.abc import Iterator, Mapping
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import structlog
from pydantic import SecretStr

from fluvial.cli import main
from fluvial.settings import Settings
from support.forked import Process, start_process
from support.programs import FLUVIAL


def variables(settings: Settings) -> dict[str, str]:
    """Return environment variables for all settings that differ from the defaults."""
    found = {}
    for section, values in settings.model_dump(mode="json", exclude_defaults=True).items():
        for name, value in values.items() if isinstance(values, dict) else (("", values),):
            secret = getattr(getattr(settings, section), name, None) if name else None
            text = secret.get_secret_value() if isinstance(secret, SecretStr) else "" if value is None else str(value)
            found[f"FLUVIAL_{section}{'__' * bool(name)}{name}".upper()] = text
    return found


def environment(settings: Settings, **more: str) -> dict[str, str]:
    """Return this process's environment with only these settings of fluvial, and the same cache of compiled kernels."""
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_") or k == "FLUVIAL_CACHE_DIR"}
    return inherited | variables(settings) | more


@dataclass(frozen=True)
class CommandOutput:
    out: str
    err: str


@dataclass
class Commands:
    """Runs commands with a given environment and working directory."""

    environment: Mapping[str, str]
    folder: Path
    _started: int = field(default=0, init=False)

    def run(self, *arguments: str, code: int | None = 0) -> CommandOutput:
        """Run a command in this process, where everything is already imported and compiled, and check its exit code, if given."""
        out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2))
        with (
            mock.patch.dict(os.environ, self.environment, clear=True),
            chdir(self.folder), redirect_stdout(out), redirect_stderr(err), restored_logging(), warnings.catch_warnings(),
        ):  # fmt: skip
            # Faust passes its loop to aiokafka, which warns about that.
            warnings.simplefilter("ignore", DeprecationWarning)
            try:
                main(list(arguments))
            except SystemExit as e:
                status = e.code or 0
        output = CommandOutput(*(w.buffer.getvalue().decode() for w in (out, err)))  # type: ignore[attr-defined]
        assert code in (None, status), f"fluvial {' '.join(arguments)} ended with {status}\n{output.out}\n{output.err}"
        return output

    @contextmanager
    def started(self, *arguments: str, program: Path = FLUVIAL, **more: str) -> Iterator[Process]:
        """Run a command in its own process and kill it when the block ends. Its output goes to a log file."""
        self._started += 1
        log = self.folder / f"{program.name}-{arguments[0].strip('-')}-{self._started}.log"
        with log.open("wb") as file:
            process = start_process([program, *arguments], {**self.environment, **more}, self.folder, file)
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def stop(service: Process) -> None:
    """Let a service leave its groups. After a kill, the next command would wait for its session to end, and for its return."""
    service.terminate()
    assert service.wait(120) == 0


@contextmanager
def restored_logging() -> Iterator[None]:
    """Undo the logging configuration that a command applies to the whole process."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    try:
        yield
    finally:
        logging.captureWarnings(False)
        structlog.reset_defaults()
        root.handlers[:] = handlers
        root.setLevel(level)
