"""The time zones in which readers name and show times."""

import difflib
from functools import cache
from importlib import resources
from zoneinfo import ZoneInfo

from fluvial.errors import PipelineError


@cache
def load_zone(name: str) -> ZoneInfo:
    """Return a zone of the ``tzdata`` package. The system's rules could differ between the machines of a deployment.

    Raises:
        PipelineError: there is no such zone.
    """
    package = resources.files("tzdata")
    names = package.joinpath("zones").read_text(encoding="ascii").split()
    if name not in names:
        by_spelling = {spelling.lower(): known for known in names for spelling in (known, known.rpartition("/")[2])}
        similar = difflib.get_close_matches(name.lower(), by_spelling, n=1, cutoff=0.8)
        raise PipelineError(
            f"unknown time zone {name!r}",
            hint=f'did you mean "{by_spelling[similar[0]]}"?'
            if similar
            else 'use an IANA name, such as "Europe/Berlin" or "UTC"',
        )
    with package.joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
