"""Released import paths: thin modules that keep programs working whose imports name a module that is elsewhere.

This folder mirrors the package. A package with such modules appends its counterpart to its ``__path__``, so that
``import fluvial.schemas.catalog`` finds ``_released/schemas/catalog.py``. fluvial itself imports none of them.
"""

import os


def locate_released_modules(package: str) -> str:
    """Return the folder with the thin modules of a package, such as ``"fluvial.schemas"``."""
    return os.path.join(os.path.dirname(__file__), *package.split(".")[1:])
