"""Follows a page on which `fluvial run --serve` keeps running, as a user with two terminals and a browser would."""

import re
import shlex
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import httpx

from support.markdown import Command, File, Section, printed_by, steps
from support.waiting import until

WAIT_SECONDS = 600


@dataclass(frozen=True)
class Terminal:
    """A command that runs until Ctrl-C."""

    process: subprocess.Popen
    log: Path

    def wait_for(self, text: str) -> str:
        """Return the output as soon as it has a text."""
        until(lambda: text in self.log.read_text() or self.process.poll() is not None, WAIT_SECONDS, text)
        assert self.process.poll() is None, self.log.read_text()
        return self.log.read_text()


@contextmanager
def open_terminal(line: str, folder: Path, environment: Mapping[str, str]) -> Iterator[Terminal]:
    """Run a command during the block. It must then obey Ctrl-C."""
    arguments = shlex.split(line)
    log = folder / f"{arguments[1]}.log"
    with log.open("wb") as file:
        process = subprocess.Popen(arguments, env=environment, cwd=folder, stdout=file, stderr=file)
    try:
        yield Terminal(process, log)
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_SECONDS) == 0, log.read_text()
    finally:
        process.kill()
        process.wait()


def find_curl(printed: str) -> str:
    """Return the commands that `fluvial run --serve` has printed."""
    return re.search(r"^curl .*?(?=\n\n)", printed, re.M | re.S)[0]


def read_shown_rows(printed: str) -> str:
    """Return the rows of the view whose page `fluvial run --serve` has printed, as CSV without the header."""
    url = urlsplit(re.search(r"^Page +(\S+)", printed, re.M)[1])
    [view] = parse_qs(url.query)["table"]
    request = {"sql": f"FROM {view} ORDER BY ALL", "format": "csv"}
    response = httpx.post(f"http://{url.netloc}/v1/sql", json=request, timeout=WAIT_SECONDS)
    assert response.is_success, response.text
    return response.text.partition("\n")[2]


def _wait_for_other_rows(printed: str, former_rows: str) -> None:
    until(lambda: read_shown_rows(printed) != former_rows, WAIT_SECONDS, "the view has moved")


def follow_live_steps(page: Path | Section, folder: Path, environment: Mapping[str, str]) -> Iterator[Command]:
    """Write the files of a page, run its endless commands, and check that they move the view. Yield the other commands."""
    with ExitStack() as first_terminal:
        for step in steps(page):
            if isinstance(step, File):
                step.write(folder)
            elif step.line == "fluvial run --serve":
                terminal = first_terminal.enter_context(open_terminal(step.line, folder, environment))
                printed = terminal.wait_for("Ctrl-C stops")
                step.check(printed)
                assert '"accepted":0' not in printed_by(find_curl(printed), folder, environment)
                _wait_for_other_rows(printed, "")
            elif step.line.startswith("fluvial simulate") and "--events" not in step.line:
                former_rows = read_shown_rows(printed)
                with open_terminal(step.line, folder, environment) as terminal:
                    terminal.wait_for("Sending simulated")
                    _wait_for_other_rows(printed, former_rows)
                step.check(terminal.log.read_text())
            else:
                if step.line == "fluvial down":
                    first_terminal.close()
                yield step
