"""Chooses the environment variables of an object store or HDFS, so that one process can use several accounts and regions.

A *profile* is a named set of such variables, which replaces the standard ones for all URLs below its own:

    FLUVIAL_STORE_BACKUP__URL=s3://backups
    FLUVIAL_STORE_BACKUP__AWS_REGION=eu-west-1

A profile inherits only credentials from the standard variables, and only if it has no keys or tokens of its own. Keys are never
passed on to another server or account.
"""

import os
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from fluvial.errors import SettingsError
from fluvial.paths import object_url
from fluvial.settings.loading import PROFILE_PREFIX

# How the variables of each kind of store begin, by the scheme of its URLs.
VARIABLE_PREFIXES = {"s3": ("AWS_",), "gs": ("GOOGLE_",), "az": ("AZURE_",), "hdfs": ("HADOOP_", "WEBHDFS_")}

_PROFILE_VARIABLE = re.compile(rf"{PROFILE_PREFIX}(?P<profile>\w+?)__(?P<variable>\w+)")
_SECRET = re.compile(
    r"AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|(SESSION_)?TOKEN)"
    r"|AZURE_(STORAGE_)?((ACCOUNT|ACCESS|MASTER|SAS)_KEY|(SAS_)?TOKEN|CLIENT_SECRET)"
    r"|GOOGLE_(SERVICE_ACCOUNT_KEY|BEARER_TOKEN)"
)
_OTHER_CREDENTIALS = re.compile(r"AWS_ROLE_ARN|GOOGLE_(APPLICATION_CREDENTIALS|SERVICE_ACCOUNT(_PATH)?)")
# Platforms set these, to say how the machine or the pod gets its role.
_MACHINE_ROLE = re.compile(
    r"AWS_(ROLE_\w+|WEB_IDENTITY_TOKEN_FILE|CONTAINER_\w+|(METADATA|STS)_ENDPOINT|IMDSV1_FALLBACK)"
    r"|AZURE_(STORAGE_)?((CLIENT|TENANT|OBJECT)_ID|AUTHORITY_\w+|FEDERATED_TOKEN_FILE|MSI_\w+|IDENTITY_ENDPOINT)"
)
_SERVER = re.compile(r"AWS_ENDPOINT\w*|AZURE_(STORAGE_)?(ENDPOINT|ACCOUNT_NAME)|GOOGLE_BASE_URL")


@dataclass(frozen=True, slots=True)
class StoreProfile:
    """The variables for the URLs below ``url``. ``name`` is empty for the standard variables.

    Attributes:
        own: the variables that the profile sets, by their standard names.
        inherited: the standard variables that apply too.
    """

    name: str
    url: str
    own: Mapping[str, str] = field(repr=False)
    inherited: Mapping[str, str] = field(repr=False)

    @property
    def variables(self) -> dict[str, str]:
        """All variables that apply, by their standard names."""
        return {**self.inherited, **self.own}

    @property
    def secrets(self) -> list[str]:
        """The keys and tokens among its variables."""
        return [value for name, value in self.variables.items() if value and _SECRET.fullmatch(name)]

    def name_variable(self, standard_name: str) -> str:
        """Return the name under which users set one of its variables."""
        return f"{PROFILE_PREFIX}{self.name}__{standard_name}" if self.name else standard_name


def choose_profile(url: str, environ: Mapping[str, str] = os.environ) -> StoreProfile:
    """Return the profile with the longest URL that contains a folder, or else the standard variables.

    Raises:
        SettingsError: any profile is invalid.
    """
    profiles = [profile for profile in list_profiles(environ) if f"{url}/".startswith(f"{profile.url}/")]
    standard = StoreProfile("", url, {}, select_variables(url, environ))
    return max(profiles, key=lambda profile: len(profile.url), default=standard)


def list_profiles(environ: Mapping[str, str] = os.environ) -> list[StoreProfile]:
    """Return all profiles, sorted by name.

    Raises:
        SettingsError: one is invalid. The message has no value of a variable.
    """
    variables_by_profile = defaultdict[str, dict[str, str]](dict)
    for name, value in environ.items():
        if match := _PROFILE_VARIABLE.fullmatch(name):
            variables_by_profile[match["profile"]][match["variable"]] = value
    profiles_by_url: dict[str, StoreProfile] = {}
    for name, variables in sorted(variables_by_profile.items()):
        profile = _build_profile(name, variables, environ)
        if other := profiles_by_url.get(profile.url):
            raise SettingsError(
                f"{other.name_variable('URL')} and {profile.name_variable('URL')} are equal",
                hint="remove one of these profiles, or give each the URL of its own folder",
            )
        profiles_by_url[profile.url] = profile
    return list(profiles_by_url.values())


def select_variables(url: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that concern the kind of store that a URL names."""
    prefixes = VARIABLE_PREFIXES[url.partition(":")[0]]
    return {name: value for name, value in variables.items() if name.startswith(prefixes)}


def _build_profile(name: str, variables: Mapping[str, str], environ: Mapping[str, str]) -> StoreProfile:
    prefix = f"{PROFILE_PREFIX}{name}__"
    url = object_url(variables.get("URL"))
    if url is None:
        raise SettingsError(
            f"{prefix}URL is missing, or is no s3://, gs://, az:// or hdfs:// URL",
            hint=f"set it to the bucket or folder for which the variables {prefix}… apply",
        )
    own = select_variables(url, variables)
    if other_names := variables.keys() - own.keys() - {"URL"}:
        raise SettingsError(f"{prefix}{min(other_names)} has no meaning for {url}", hint="correct or unset it")
    return StoreProfile(name, url, own, _inherit_credentials(own, select_variables(url, environ)))


def _inherit_credentials(own: Mapping[str, str], standard: Mapping[str, str]) -> dict[str, str]:
    if _select(own, _SECRET):
        return {}
    machine_role = _select(standard, _MACHINE_ROLE)
    has_same_server = set(_select(own, _SERVER).values()) == set(_select(standard, _SERVER).values())
    if _select(own, _OTHER_CREDENTIALS) or not has_same_server:
        return machine_role
    return machine_role | _select(standard, _SECRET) | _select(standard, _OTHER_CREDENTIALS)


def _select(variables: Mapping[str, str], pattern: re.Pattern[str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if pattern.fullmatch(name)}
