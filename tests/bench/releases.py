"""Installations of fluvial whose commands are measured: this one, and another one for comparison."""

import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from environments import UnavailableError

from fluvial.settings import ENV_PREFIX, Settings

sys.path.append(str(Path(__file__).resolve().parents[1]))

from support.interpreters import find_python

ROOT = Path(__file__).resolve().parents[2]
OTHER = "@other"
# The measured processes get one thread for numpy's linear algebra, which they do not use.
ENVIRONMENT = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
# Importing fluvial sets the first, for its own kernels. The second would make each start take seconds longer.
# Old releases refuse the variables of the tests as unknown settings.
NOT_INHERITED = ("NUMBA_CACHE", "PYTHONDONTWRITEBYTECODE", "FLUVIAL_CONFIG", "FLUVIAL_CLUSTER_DIR", "FLUVIAL_TEST_")


@dataclass(frozen=True)
class Release:
    """The folder with an installation's commands; ``suffix`` is added to the names of its results."""

    commands: Path
    suffix: str = ""

    @property
    def python(self) -> Path:
        """Its interpreter."""
        return self.commands / "python"

    @property
    def fluvial(self) -> list[str]:
        """The beginning of its command lines."""
        if self.suffix == OTHER:
            return [str(self.python), str(Path(__file__).with_name("measured_release.py"))]
        return [str(self.commands / "fluvial")]

    def environment(self, settings: Settings) -> dict[str, str]:
        """Return the complete environment of a command. Defaults are left out, because releases have their own."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(NOT_INHERITED) and not (name.startswith(ENV_PREFIX) and "__" in name)
        }
        configured = {
            f"{ENV_PREFIX}{section}__{name}".upper(): str(value)
            for section, values in settings.model_dump(mode="json", exclude_defaults=True).items()
            for name, value in values.items()
        }
        return inherited | configured | ENVIRONMENT


THIS_RELEASE = Release(Path(sys.executable).parent)


def other_release(place: str, build: Path, echo: Callable[[str], None]) -> Release:
    """Return the release in a checkout or a virtual environment, or that of a git revision, which is installed on first use.

    Raises:
        UnavailableError: it is none of these, or the installation failed.
    """
    for commands in (Path(place) / ".venv" / "bin", Path(place) / "bin"):
        if (commands / "fluvial").exists():
            return Release(commands.absolute(), OTHER)
    revision = subprocess.run(
        ["git", "rev-parse", "--quiet", "--verify", "--end-of-options", f"{place}^{{commit}}"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    if revision.returncode != 0:
        raise UnavailableError(f"{place} is no git revision, and has neither .venv/bin/fluvial nor bin/fluvial")
    commit = revision.stdout.strip()
    checkout = build / "bench-releases" / commit[:12]
    echo(f"installing {place} into {checkout}")
    _install(commit, checkout)
    return Release(checkout / ".venv" / "bin", OTHER)


def _install(commit: str, checkout: Path) -> None:
    if not checkout.exists():
        _run_step("git", "clone", "--quiet", "--no-checkout", str(ROOT), str(checkout))
        _run_step("git", "-C", str(checkout), "checkout", "--quiet", "--detach", commit)
    if (python := find_python(checkout)) is None:
        raise UnavailableError(f"the Python that {checkout}/pyproject.toml requires is not installed")
    _run_step("make", "-C", str(checkout), f"PYTHON={python}", "install")


def _run_step(*step: str) -> None:
    done = subprocess.run(step, env=THIS_RELEASE.environment(Settings()), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise UnavailableError(f"`{' '.join(step)}` failed: {(done.stderr or done.stdout).strip()[-500:]}")
