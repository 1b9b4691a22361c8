"""Examine the object stores that have variables of their own, such as that of a backup in another account."""

from collections.abc import Iterator

from fluvial.base.archive.locations import file_client_at
from fluvial.base.archive.profiles import list_profiles
from fluvial.operations.doctor.advice import Advice


def check_profiles() -> Iterator[Advice]:
    """Return whether the URL of each profile can be listed. It writes nothing, since deletions may be forbidden. Blocking."""
    for profile in list_profiles():
        try:
            file_client_at(profile.url).folders("")
        except OSError as error:
            problem = f"cannot list {profile.url}: {error}"
            remedy = f"check the variables {profile.name_variable('…')}"
            yield Advice("error", "storage", problem, "backups, archives or tables there cannot be used", remedy)
        else:
            yield Advice("ok", "storage", f"{profile.url} answers, with the profile {profile.name}")
