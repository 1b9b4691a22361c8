"""Downloads from Maven repositories, on a local HTTP server."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from fluvial.errors import ClusterError
from fluvial.operations.cluster.artifacts import PARALLEL_DOWNLOADS, Artifact, resolve
from support.http_server import Handler, http_server

CONTENT = b"a jar"
JARS = [Artifact("org.example", f"jar{n}", "jar", "", "1.0", hashlib.sha256(CONTENT).hexdigest()) for n in range(20)]
FIRST = "/org/example/jar0/1.0/jar0-1.0.jar"


@dataclass
class Repository:
    """Has every file. ``statuses`` are those of the next responses, and ``length`` is the size that they announce."""

    url: str = ""
    statuses: list[int] = field(default_factory=list)
    length: int = len(CONTENT)
    paths: list[str] = field(default_factory=list)
    connections: set[tuple[str, int]] = field(default_factory=set)


@pytest.fixture
def repository() -> Iterator[Repository]:
    state = Repository()

    class Files(Handler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            state.paths.append(self.path)
            state.connections.add(self.client_address)
            status = state.statuses.pop(0) if state.statuses else 200
            body = CONTENT if status == 200 else b""
            self.send_response(status)
            self.send_header("Content-Length", str(state.length if body else 0))
            self.send_header("Retry-After", "0")
            self.end_headers()
            self.wfile.write(body)
            self.close_connection = state.length != len(CONTENT)

    with http_server(Files) as state.url:
        yield state


@pytest.fixture
def use_mirrors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    def configure(*urls: str) -> None:
        file = tmp_path / "jgo.conf"
        file.write_text("[repositories]\n" + "".join(f"mirror{n} = {url}\n" for n, url in enumerate(urls)))
        monkeypatch.setenv("JGO_CONFIG_FILE", str(file))

    return configure


def test_downloads_reuse_connections(repository, use_mirrors, tmp_path: Path) -> None:
    use_mirrors(repository.url)
    assert [path.read_bytes() for path in resolve(JARS, cache=tmp_path)] == [CONTENT] * len(JARS)
    assert len(repository.paths) == len(JARS)
    assert len(repository.connections) <= PARALLEL_DOWNLOADS


def test_missing_file_comes_from_the_next_mirror(repository, use_mirrors, tmp_path: Path) -> None:
    use_mirrors(f"{repository.url}/first", f"{repository.url}/second/")
    repository.statuses = [404]
    assert resolve(JARS[:1], cache=tmp_path)[0].read_bytes() == CONTENT
    assert repository.paths == [f"/first{FIRST}", f"/second{FIRST}"]


def test_rate_limited_request_is_repeated(repository, use_mirrors, tmp_path: Path) -> None:
    use_mirrors(repository.url)
    repository.statuses = [429]
    assert resolve(JARS[:1], cache=tmp_path)[0].read_bytes() == CONTENT
    assert repository.paths == [FIRST, FIRST]


def test_error_has_the_status_but_not_the_password(repository, use_mirrors, tmp_path: Path) -> None:
    use_mirrors(repository.url.replace("://", "://builder:hunter2@"))
    repository.statuses = [403]
    with pytest.raises(ClusterError, match=r"cannot download org\.example:jar0.*127\.0\.0\.1.*status 403") as error:
        resolve(JARS[:1], cache=tmp_path)
    assert "hunter2" not in str(error.value)


def test_interrupted_download_is_reported_and_can_be_repeated(repository, use_mirrors, tmp_path: Path) -> None:
    use_mirrors(repository.url)
    repository.length += 1
    with pytest.raises(ClusterError, match="cannot download"):
        resolve(JARS[:1], cache=tmp_path)
    repository.length -= 1
    assert resolve(JARS[:1], cache=tmp_path)[0].read_bytes() == CONTENT
