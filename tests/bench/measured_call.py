"""Run a function that measures itself, and print its result: ``measured_call.py MODULE FUNCTION SETTINGS [ARGUMENT …]``."""

import json
import sys
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

from processes import peak_mb

from fluvial.settings import Settings

# The section of the settings that the functions of a module need.
SECTIONS = {"sink": "cassandra"}


def main(module: str, function: str, settings: str, *arguments: str) -> None:
    """Call the function, and add the peak memory, measured as for all other cases."""
    sys.path.append(str(Path(__file__).resolve().parents[1]))  # some modules use tests/support
    parsed = Settings.model_validate_json(settings)
    section = SECTIONS.get(module)
    measured = getattr(import_module(module), function)(getattr(parsed, section) if section else parsed, *arguments)
    print(json.dumps({**asdict(measured), "peak_mb": peak_mb("self")}))


if __name__ == "__main__":
    main(*sys.argv[1:])
