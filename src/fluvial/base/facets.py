"""The one way from shared code to the engine of pipelines, which is a plug-in: nothing imports `ENGINE`.

A layer that has work for the engine defines a subclass of `Facet` in its file ``engine.py``. The methods of that class do what
is right without pipelines, which is usually nothing. The engine overrides them in the file ``facets/<layer>.py``.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import ClassVar, Self

ENGINE = "fluvial.pipelines"


class Facet:
    """What the engine adds to one layer. It has no state."""

    layer: ClassVar[str]

    @classmethod
    def load(cls) -> Self:
        """Return the engine's implementation, or the default one if the engine is not installed.

        With a catalog, use `Catalog.load_facet`: it imports nothing for an application that has only SQL.
        """
        spec = find_spec(ENGINE)
        if spec is None or spec.origin is None:  # a folder with nothing but caches is found as a namespace package
            return cls()
        facet = import_module(f"{ENGINE}.facets.{cls.layer}").FACET
        assert isinstance(facet, cls)
        return facet
