"""Install a former release with its own Python and its locked packages, and run its commands."""

import fcntl
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
from uv import find_uv_bin

from support.commands import Commands
from support.forked import Process
from support.interpreters import find_python

RELEASE_0_1 = "2a48da6"
RELEASE_0_2 = "2e3831ee"
RELEASE_0_3 = "241407b9"
RELEASE_0_4 = "8f177c67"
RELEASE_0_5 = "c32cb563"
RELEASE_0_6 = "5b494b0b"

_ROOT = Path(__file__).parents[2]
_RELEASES = _ROOT / "build" / "releases"


def install_release(commit: str) -> Path:
    """Return the interpreter of its environment. All test processes and later runs share that."""
    if not (_ROOT / ".git").exists():
        pytest.skip("the source of releases is in the git history, which this copy lacks")
    _RELEASES.mkdir(parents=True, exist_ok=True)
    folder = _RELEASES / commit
    python = folder / ".venv" / "bin" / "python"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not python.with_name("fluvial").exists():
            _extract(commit, folder)
            _install(folder)
    return python


def _extract(commit: str, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)  # an installation may have been interrupted
    folder.mkdir()
    archive = subprocess.check_output(["git", "archive", commit, ":!tests", ":!docs"], cwd=_ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)


def _install(folder: Path) -> None:
    """This is much quicker than its `make install`, which also compiles all kernels."""
    if (python := find_python(folder)) is None:
        pytest.skip(f"the Python that release {folder.name} needs is not installed")
    uv = [find_uv_bin(), "--quiet"]
    subprocess.run([*uv, "venv", "--no-project", "--python", python], cwd=folder, check=True)
    locked = ["--constraints", "requirements.lock", "--build-constraints", "requirements.lock"]
    subprocess.run([*uv, "pip", "install", "--python", ".venv", *locked, ".[cloud]"], cwd=folder, check=True)


def build_command(python: Path, program: str) -> list[str]:
    """Return a command that runs Python statements with a result of `install_release`."""
    return [str(python), "-P", "-c", "import os, sys\n" + program]


# A worker would spend a minute on the kernels of all aggregates of pipelines, in case a later run needs one.
IMPORT_MAIN = """
from fluvial import __version__
from fluvial.cli import main

if __version__ < "0.6":
    from fluvial.stream_apps import warm_up
else:
    from fluvial.pipelines.tasks import warm_up

warm_up.compile_built_in_aggregates = lambda: None
"""
# Runs the command in each line of its input, and answers with its exit code and its output.
_COMMAND_LOOP = """
import json, tempfile, traceback

answers = os.fdopen(os.dup(1), "w")
for line in sys.stdin:
    arguments, variables, folder = json.loads(line)
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(folder)
    with tempfile.TemporaryFile("w+") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
        try:
            main(arguments)
        except SystemExit as end:
            code = end.code or 0
        except Exception:
            traceback.print_exc()
            code = 1
        sys.stdout.flush()
        output.seek(0)
        print(json.dumps([code, output.read()]), file=answers, flush=True)
"""


class OldRelease:
    """Runs the commands of a release in one process, because its imports take longer than most commands."""

    def __init__(self, python: Path, process: subprocess.Popen[str]) -> None:
        self._python = python
        self._process = process

    def run(self, commands: Commands, *arguments: str, code: int = 0) -> str:
        """Run a command with the environment and the folder of ``commands``, check its exit code, and return its output."""
        request = [arguments, dict(commands.environment), str(commands.folder)]
        print(json.dumps(request), file=self._process.stdin, flush=True)
        actual_code, output = json.loads(self._process.stdout.readline())
        assert actual_code == code, f"the old fluvial {' '.join(arguments)} ended with {actual_code}\n{output}"
        return output

    def start(self, commands: Commands, *arguments: str) -> AbstractContextManager[Process]:
        """Like `Commands.started`."""
        _, *options = build_command(self._python, IMPORT_MAIN + "main(sys.argv[1:])")
        return commands.started(*options, *arguments, program=self._python)


@contextmanager
def started_release(python: Path) -> Iterator[OldRelease]:
    """Provide the commands of a result of `install_release`."""
    command = build_command(python, IMPORT_MAIN + _COMMAND_LOOP)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield OldRelease(python, process)
        finally:
            process.kill()
