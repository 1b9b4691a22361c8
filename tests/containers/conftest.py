"""`make containers`: these tests need Docker or Podman on Linux, and are no part of `make test`."""

from collections.abc import Iterator

import pytest

from support.container_engine import IMAGE, ROOT, Engine


@pytest.fixture(scope="session")
def image() -> str:
    """Build the real Dockerfile."""
    engine, dockerfile = Engine(), ROOT / "docker" / "Dockerfile"
    # Docker finds this file by its name.
    options = [f"--ignorefile={dockerfile}.dockerignore"] if engine.is_podman else []
    engine.build(dockerfile, ROOT, IMAGE, *options)
    return IMAGE


@pytest.fixture(scope="module")
def engine(image: str) -> Iterator[Engine]:
    """Return the engine, which has the image."""
    engine = Engine()
    yield engine
    engine.close()
