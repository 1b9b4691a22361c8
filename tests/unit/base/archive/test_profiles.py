"""One process uses object stores of several regions, accounts and servers, also those with Object Lock."""

import io
import os
import subprocess
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock
from urllib.parse import urlsplit

import pytest

from fluvial.base.archive.locations import file_client_at, storage_at
from fluvial.base.archive.profiles import choose_profile
from fluvial.errors import FluvialError, SettingsError
from fluvial.operations.backups.backup import open_backup
from fluvial.operations.doctor.state import check_profiles
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.settings.loading import merge_settings
from fluvial.stream_apps.checkpoints.storage import DeletionRefusedError
from support.object_store import KEY, NOWHERE, BucketRules, gcs_server, s3_server

obstore = pytest.importorskip("obstore")
pytest.importorskip("moto")

KEYS = {
    "AWS_ACCESS_KEY_ID": "standard-id",
    "AWS_SECRET_ACCESS_KEY": "standard-key",
    "AWS_SESSION_TOKEN": "standard-token",
}
ROLE = {"AWS_ROLE_ARN": "own-role", "AWS_WEB_IDENTITY_TOKEN_FILE": "/token"}


def name_profile(name, url, **variables):
    return {f"FLUVIAL_STORE_{name}__{variable}": value for variable, value in (variables | {"URL": url}).items()}


@contextmanager
def only_these_stores(variables):
    others = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "AZURE_", "GOOGLE_"))}
    with mock.patch.dict(os.environ, others | variables, clear=True):
        yield


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("s3://b", "BUCKET"),
        ("s3://b/old", "OLD_2"),
        ("s3://b/old/x", "OLD_2"),
        ("s3://b/older", "BUCKET"),
        ("s3://bb", ""),
    ],
)
def test_longest_url_that_contains_a_folder_decides(url, name):
    environ = name_profile("BUCKET", "s3://b/") | name_profile("OLD_2", "s3://b/old") | name_profile("AZ", "az://b")
    assert choose_profile(url, environ).name == name
    assert merge_settings(environ=environ) == merge_settings(environ={})


@pytest.mark.parametrize(
    ("standard", "own", "inherited"),
    [
        (KEYS | {"AWS_REGION": "a", "AWS_SSE_KMS_KEY_ID": "of-a"}, {"AWS_REGION": "b"}, KEYS),
        (KEYS | ROLE, {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}, {}),
        (KEYS | ROLE, {"AWS_ROLE_ARN": "other-role"}, ROLE),
        (KEYS | ROLE | {"AWS_ENDPOINT": "https://private"}, {"AWS_REGION": "b"}, ROLE),
        (KEYS, {"AWS_ENDPOINT": "https://private"}, {}),
        (KEYS | {"AWS_ENDPOINT": "https://private"}, {"AWS_ENDPOINT_URL": "https://private"}, KEYS),
    ],
)
def test_profile_inherits_only_credentials_and_no_keys_of_another_server(standard, own, inherited):
    profile = choose_profile("s3://b", standard | name_profile("B", "s3://b", **own))
    assert profile.variables == inherited | own
    assert "standard-key" not in repr(profile)


@pytest.mark.parametrize(
    ("environ", "problem"),
    [
        ({"FLUVIAL_STORE_B__AWS_REGION": "b"}, "FLUVIAL_STORE_B__URL is missing"),
        (name_profile("B", "/srv/backups"), "FLUVIAL_STORE_B__URL is missing, or is no s3://"),
        (name_profile("B", "s3://user:secret@b"), "without options and credentials"),
        (name_profile("B", "s3://b", REGION="secret"), "FLUVIAL_STORE_B__REGION has no meaning for s3://b"),
        (name_profile("B", "s3://b") | name_profile("C", "s3://b/"), "FLUVIAL_STORE_C__URL are equal"),
    ],
)
def test_invalid_profile_is_named(environ, problem):
    with pytest.raises(SettingsError, match=problem) as raised:
        choose_profile("s3://b", environ)
    assert "secret" not in str(raised.value)


def test_misspelled_variable_is_refused():
    environ = KEYS | name_profile("B", "s3://b", AWS_REGOIN="secret")
    with only_these_stores(environ), pytest.raises(FluvialError, match=r"aws_regoin.*FLUVIAL_STORE_B__"):
        file_client_at("s3://b")


def sign(url):
    """Return where a request would go. Signing sends nothing."""
    return urlsplit(obstore.sign(file_client_at(url)._store, "GET", "file", timedelta(minutes=1)))


def test_backup_of_a_private_server_goes_to_amazon_without_the_standard_variables():
    standard = KEYS | {"AWS_ENDPOINT": NOWHERE, "AWS_ENDPOINT_URL_S3": NOWHERE, "AWS_ALLOW_HTTP": "true"}
    own = {"AWS_REGION": "eu-west-1", "AWS_ACCESS_KEY_ID": "own-id", "AWS_SECRET_ACCESS_KEY": "own-key"}
    with only_these_stores(standard | name_profile("B", "s3://backups", **own)):
        backup = sign("s3://backups/fluvial")
        assert file_client_at("s3://backups")._store.config["checksum_algorithm"] == "sha256"
        storage = sign("s3://storage/fluvial")
        child_environment = subprocess.check_output(["env"], text=True).splitlines()
    assert (backup.netloc, "own-id" in backup.query) == ("s3.eu-west-1.amazonaws.com", True)
    assert "standard" not in backup.query
    assert (f"http://{storage.netloc}", "standard-token" in storage.query) == (NOWHERE, True)
    assert {f"{name}={value}" for name, value in standard.items()} <= set(child_environment)


def test_containers_of_two_azure_accounts():
    standard = {"AZURE_STORAGE_ACCOUNT_NAME": "first", "AZURE_STORAGE_ACCOUNT_KEY": KEY}
    own = standard | {"AZURE_STORAGE_ACCOUNT_NAME": "second"}
    with only_these_stores(standard | {"AZURE_STORAGE_ENDPOINT": NOWHERE} | name_profile("B", "az://c/backups", **own)):
        assert sign("az://c/backups").netloc == "second.blob.core.windows.net"
        assert f"http://{sign('az://c/storage').netloc}" == NOWHERE


def test_google_bucket_has_its_own_credentials():
    with gcs_server() as server:
        url = server.new_folder()
        # The client refuses to get both a file and a key.
        standard = server.environment | {"GOOGLE_BASE_URL": NOWHERE, "GOOGLE_SERVICE_ACCOUNT": "/missing.json"}
        with only_these_stores(standard | server.as_profile(url)):
            open_backup(DEFAULT_CLIENTS, url).mark()
            assert open_backup(DEFAULT_CLIENTS, url).has_marker()


def test_hdfs_has_its_own_name_nodes():
    with only_these_stores(
        {"WEBHDFS_URL": "http://first"} | name_profile("B", "hdfs://b", WEBHDFS_URL="http://second")
    ):
        assert [list(storage_at(url).client._servers) for url in ("hdfs://a/x", "hdfs://b/x")] == [
            ["http://first"],
            ["http://second"],
        ]


def test_errors_explain_the_refusal_without_secrets_and_doctor_checks_each_profile():
    with s3_server(rules=BucketRules("eu-west-1", "own-id")) as server:
        url = server.new_folder()
        with only_these_stores(server.environment | KEYS), pytest.raises(FluvialError) as raised:
            open_backup(DEFAULT_CLIENTS, url).mark()
        assert "InvalidAccessKeyId: The key does not exist." in str(raised.value)
        assert "standard-" not in str(raised.value)

        with only_these_stores(server.environment | {"AWS_ACCESS_KEY_ID": "own-id"}):
            with pytest.raises(FluvialError, match="set AWS_REGION to the region of the bucket, or give the bucket a"):
                open_backup(DEFAULT_CLIENTS, url).mark()
            os.environ.update(KEYS | server.as_profile(url, AWS_ACCESS_KEY_ID="own-id"))
            [advice] = check_profiles()
            assert "set FLUVIAL_STORE_OTHER__AWS_REGION to the region" in str(advice)
            os.environ["FLUVIAL_STORE_OTHER__AWS_REGION"] = "eu-west-1"
            [advice] = check_profiles()
            assert f"{url} answers" in str(advice)
            assert storage_at(url).partitions("orders") == []


@pytest.mark.parametrize("needs_checksums", [True, False])
def test_uploads_have_checksums_if_the_server_demands_them(needs_checksums):
    with s3_server(rules=BucketRules(needs_checksums=needs_checksums)) as server, only_these_stores(server.environment):
        client = file_client_at(server.new_folder())
        assert [client.create("file", io.BytesIO(content), {}) for content in (b"first", b"second")] == [True, False]
        assert b"".join(client.chunks("file")) == b"first"


def test_files_are_written_and_repeated_where_none_can_be_deleted():
    with s3_server(rules=BucketRules(allows_deletions=False)) as server, only_these_stores(server.environment):
        folder = open_backup(DEFAULT_CLIENTS, server.new_folder())
        for _ in range(2):
            folder.overwrite("file", b"first")
        with pytest.raises(DeletionRefusedError, match="AccessDenied: A policy denies deletions"):
            folder.overwrite("file", b"second")
        assert folder.get("file") == b"first"
