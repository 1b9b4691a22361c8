"""A deployment has one pseudonym for each person, because every way in refuses other keys than the recorded ones."""

import asyncio
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from fluvial import Declaration, Fluvial
from fluvial.base.transport.admin import admin_client
from fluvial.deployment.provision.key_fingerprints import FINGERPRINTS_TOPIC
from fluvial.errors import SettingsError
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.gateway_process import GatewayProcess
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """CREATE TABLE posts (author VARCHAR NOT NULL) WITH (key = 'author');
CREATE TABLE likes (author VARCHAR NOT NULL) WITH (key = 'author');
CREATE TABLE rooms (room VARCHAR PRIMARY KEY);
CREATE TABLE follows (author VARCHAR) WITH (external = 'follows', format = 'json');"""
FIRST, SECOND = f"a {'1' * 64}", f"b {'2' * 64}"


class Machine:
    """A folder with a key file of its own, or without one."""

    def __init__(self, settings, folder: Path, *key_lines: str) -> None:
        folder.mkdir()
        (folder / "views.sql").write_text(SQL)
        (folder / "ada.csv").write_text("author\nada\n")
        self.keys = folder / "keys"
        if key_lines:
            self.keys.touch(0o600)
            self.keys.write_text("\n".join(key_lines))
        private = ",".join(f"{settings.kafka.topic(table)}:author" for table in ("posts", "likes", "follows"))
        self.settings = configured(
            settings,
            gateway={"pseudonyms": private, "pseudonym_keys": self.keys, "auth": "none"},
            worker={"declarations": str(folder / "views.sql")},
        )
        self.run = Commands(environment(self.settings), folder).run

    def import_ada(self, table: str = "posts", code: int = 0) -> str:
        return self.run("import", table, "ada.csv", code=code).err


@pytest.fixture
def new_machine(cluster_settings, tmp_path):
    with separate_deployment(cluster_settings, "keys") as settings:
        Machine(settings, tmp_path / "admin").run("init")
        yield lambda *lines: Machine(settings, tmp_path / str(len(list(tmp_path.iterdir()))), *lines)


def test_every_way_in_refuses_another_key(new_machine):
    new_machine(FIRST).import_ada()
    without_file, same_name = new_machine(), new_machine(f"a {'3' * 64}")
    assert "pseudonyms of the key a, but" in without_file.import_ada("likes", code=1)
    assert not without_file.keys.exists()
    for command in (
        ("import", "likes", "ada.csv"),
        ("sql", "INSERT INTO likes VALUES ('ada')"),
        ("simulate", "likes", "--events", "1"),
        ("erase", "--key", "author=ada", "--yes"),
        ("copier",),
    ):
        assert "is not that key" in same_name.run(*command, code=1).err

    async def publish():
        async with Fluvial(Declaration.from_sql(SQL), same_name.settings) as app:
            await app.publish("likes", [{"author": "ada"}])

    with pytest.raises(SettingsError, match="is not that key"):
        asyncio.run(publish())

    with closing(GatewayProcess(same_name.settings, same_name.keys.parent)) as gateway:
        gateway.start()
        url = f"{gateway.http_url}/v1/topics/{{}}/events".format
        assert httpx.post(url("likes"), json=[{"author": "ada"}], timeout=60).status_code == 503
        assert httpx.post(url("rooms"), json=[{"room": "hall"}], timeout=60).json()["accepted"] == 1
    assert "is not that key" in (gateway.folder / "gateway.log").read_text()


def test_keys_rotate_and_can_be_declared_lost(new_machine):
    original = new_machine(FIRST)
    original.import_ada()
    new_machine(FIRST, SECOND).import_ada()
    assert "key b" in original.import_ada(code=1)
    assert "key a" in new_machine(SECOND, FIRST).import_ada(code=1)
    assert "`a lost` as line 1" in new_machine(SECOND).import_ada(code=1)
    new_machine("a lost", SECOND).import_ada()
    authors = original.run("sql", "SELECT left(author, 1), count(*) FROM posts GROUP BY author", "--format=csv").out
    assert sorted(authors.splitlines()[1:]) == ['"a",1', '"b",2']


def test_without_a_record_the_events_show_the_key(new_machine):
    original = new_machine(FIRST)
    original.import_ada()
    admin, topic = admin_client(original.settings.kafka), original.settings.kafka.topic(FINGERPRINTS_TOPIC)
    admin.delete_topics([topic])[topic].result(60)
    until(lambda: topic not in admin.list_topics(timeout=30).topics, 60, "the topic is deleted")
    for other in (new_machine(), new_machine(SECOND)):
        assert "pseudonyms of the key a, but" in other.import_ada("likes", code=1)
    original.import_ada()
