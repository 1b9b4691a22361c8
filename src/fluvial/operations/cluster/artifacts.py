"""Downloads the jars of the local cluster's servers from Maven repositories, pinned by SHA-256, and caches them for the user.

``jars.lock`` names coordinates and checksums and no host, so a mirror configured for jgo (``~/.config/jgo.conf``,
``[repositories]``) works as well as the default. A verified file in the cache is not downloaded again, so a second run
works offline.
"""

import fcntl
import hashlib
import shutil
import tarfile
import tomllib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from importlib.resources import files
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Protocol

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.errors import ClusterError
from fluvial.paths import cache_dir
from fluvial.secret_texts import mask_credentials

if TYPE_CHECKING:
    from requests import Session

PARALLEL_DOWNLOADS = 6
DOWNLOAD_TIMEOUT_SECONDS = 60
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, order=True)
class Artifact:
    """A file in a Maven repository, with its expected SHA-256 (hex)."""

    group: str
    name: str
    packaging: str
    classifier: str
    version: str
    sha256: str

    @classmethod
    def parse(cls, coordinate: str, sha256: str) -> "Artifact":
        """Parse ``group:name:packaging[:classifier]:version``.

        Raises:
            ClusterError: the coordinate is malformed.
        """
        parts = coordinate.split(":")
        if len(parts) == 4:
            parts.insert(3, "")
        if len(parts) != 5 or not all((*parts[:3], parts[4], sha256)):
            raise ClusterError(
                f"jars.lock: malformed entry {coordinate!r}", hint="use group:name:packaging[:classifier]:version"
            )
        group, name, packaging, classifier, version = parts
        return cls(group, name, packaging, classifier, version, sha256)

    @property
    def coordinate(self) -> str:
        """``group:name:packaging[:classifier]:version``."""
        return ":".join(x for x in (self.group, self.name, self.packaging, self.classifier, self.version) if x)

    @property
    def file_name(self) -> str:
        """The file's name in a Maven repository."""
        suffix = f"-{self.classifier}" if self.classifier else ""
        return f"{self.name}-{self.version}{suffix}.{self.packaging}"

    @property
    def relative_path(self) -> Path:
        """The file's path in a Maven repository."""
        return Path(*self.group.split("."), self.name, self.version, self.file_name)


class ArtifactSource(Protocol):
    """A source of artefacts."""

    def fetch(self, artifact: Artifact) -> Path:
        """Store the file at `Artifact.relative_path` in the repository folder and return its path."""
        ...


class MavenSource:
    """Downloads into the folder ``repository``, from the Maven repositories that are configured for jgo.

    jgo's own downloads open two connections for each file, and load the trusted certificates for each of them.
    """

    def __init__(self, repository: Path) -> None:
        self._repository = repository
        self._lock = Lock()
        self._session: Session | None = None
        self._urls: tuple[str, ...] = ()

    def fetch(self, artifact: Artifact) -> Path:
        """Download one file from the first repository that has it. Several threads may call this.

        Raises:
            ClusterError: the download failed.
        """
        session = self._connected()
        target = self._repository / artifact.relative_path
        target.parent.mkdir(parents=True, exist_ok=True)
        reasons = []
        for url in self._urls:
            address = f"{url.rstrip('/')}/{artifact.relative_path.as_posix()}"
            try:
                with session.get(address, stream=True, timeout=DOWNLOAD_TIMEOUT_SECONDS) as response:
                    if response.status_code == HTTPStatus.OK:
                        with target.open("wb") as file:
                            file.writelines(response.iter_content(CHUNK_BYTES))
                        return target
                    reasons.append(f"{url}: HTTP status {response.status_code}")
            except OSError as e:  # requests' errors are OSErrors
                reasons.append(f"{url}: {e}")
        raise ClusterError(
            mask_credentials(f"cannot download {artifact.coordinate} from {'; '.join(reasons)}"),
            hint="check the network, or configure a mirror in ~/.config/jgo.conf, section [repositories]",
        )

    def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            self._session.close()

    def _connected(self) -> "Session":
        with self._lock:
            if self._session is None:
                from jgo.config import GlobalSettings
                from jgo.maven import MavenContext
                from requests import Session
                from requests.adapters import HTTPAdapter
                from urllib3.util import Retry

                mirrors = GlobalSettings.load().repositories or None
                self._urls = tuple(
                    MavenContext(repo_cache=self._repository, remote_repos=mirrors).remote_repos.values()
                )
                # Servers close idle connections, and public ones limit the rate of requests. Retry-After is honoured.
                busy = [HTTPStatus.TOO_MANY_REQUESTS]
                retry = Retry(
                    total=5, connect=0, read=1, other=0, status_forcelist=busy, backoff_factor=4, raise_on_status=False
                )
                self._session = Session()
                for scheme in ("http://", "https://"):
                    self._session.mount(scheme, HTTPAdapter(max_retries=retry))
            return self._session


def read_lock(text: str | None = None) -> dict[str, tuple[Artifact, ...]]:
    """Return the locked artefacts of each group (``kafka``, ``cassandra``, ``registry``)."""
    if text is None:
        text = files("fluvial.operations.cluster").joinpath("jars.lock").read_text()
    return {
        group: tuple(Artifact.parse(coordinate, sha256) for coordinate, sha256 in entries.items())
        for group, entries in tomllib.loads(text).items()
    }


def sha256_of(path: Path) -> str:
    """Return the file's SHA-256, hex."""
    with path.open("rb") as f:
        return hashlib.file_digest(f, "sha256").hexdigest()


def resolve(
    artifacts: Sequence[Artifact],
    report: ReportProgress = no_report,
    *,
    cache: Path | None = None,
    source: ArtifactSource | None = None,
) -> list[Path]:
    """Return the verified local files of ``artifacts``, in their order; download those that are missing or damaged.

    Raises:
        ClusterError: a download failed, or a file has another checksum than in the lock file.
    """
    repository = (cache or cache_dir()) / "maven"
    repository.mkdir(parents=True, exist_ok=True)
    with locked(repository.parent / "download.lock"), closing(MavenSource(repository)) as maven:
        # Servers share some files. Two downloads of one would delete it for each other.
        missing = [a for a in dict.fromkeys(artifacts) if not _is_verified(repository / a.relative_path, a)]
        if missing:
            _fetch_all(missing, repository, source or maven, report)
    return [repository / a.relative_path for a in artifacts]


def unpack(
    artifact: Artifact,
    report: ReportProgress = no_report,
    *,
    cache: Path | None = None,
    source: ArtifactSource | None = None,
) -> Path:
    """Unpack a verified ``tar.gz`` unless that was done before; return the folder."""
    cache = cache or cache_dir()
    target = cache / "unpacked" / f"{artifact.name}-{artifact.version}-{artifact.sha256[:12]}"
    if target.is_dir():
        return target
    (archive,) = resolve([artifact], report, cache=cache, source=source)
    report(ProgressUpdate("jars", f"unpacking {artifact.file_name}"))
    with locked(cache / "download.lock"):
        if not target.is_dir():
            partial = target.with_name(target.name + ".partial")
            shutil.rmtree(partial, ignore_errors=True)
            with tarfile.open(archive) as tar:
                tar.extractall(partial, filter="data")
            partial.rename(target)
            archive.unlink()
    return target


def _fetch_all(artifacts: Sequence[Artifact], repository: Path, source: ArtifactSource, report: ReportProgress) -> None:
    total = len(artifacts)
    report(ProgressUpdate("jars", f"downloading {total} files", 0, total))
    with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
        futures = {pool.submit(_fetch, a, repository, source): a for a in artifacts}
        try:
            for done, future in enumerate(as_completed(futures), 1):
                future.result()
                report(
                    ProgressUpdate(
                        "jars", futures[future].file_name if done < total else f"{total} files downloaded", done, total
                    )
                )
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise


def _fetch(artifact: Artifact, repository: Path, source: ArtifactSource) -> None:
    path = repository / artifact.relative_path
    path.unlink(missing_ok=True)
    source.fetch(artifact)
    if (found := sha256_of(path)) != artifact.sha256:
        path.unlink()
        raise ClusterError(
            f"{artifact.coordinate} has SHA-256 {found}, expected {artifact.sha256} (jars.lock)",
            hint="the download is incomplete or altered: try again, or check the mirror",
        )


def _is_verified(path: Path, artifact: Artifact) -> bool:
    return path.is_file() and sha256_of(path) == artifact.sha256


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Lock ``path``, a file for this purpose only, so that concurrent commands do not write the same files."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as f:
        fcntl.flock(f, fcntl.LOCK_EX)
        yield
