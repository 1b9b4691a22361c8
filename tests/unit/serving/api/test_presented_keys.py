"""The API asks for keys by default. Where it does not, a key that is sent still decides what a request may read."""

from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pymysql
import pytest

from fluvial.base.web.keys import ANONYMOUS_READER, Grant
from fluvial.deployment.dead_letters.counting import OpenLetters
from fluvial.deployment.monitoring.observations import DeploymentStatus, Inspection
from fluvial.deployment.monitoring.paused_inputs import PausedInput
from fluvial.deployment.monitoring.paused_views import PausedView
from fluvial.deployment.monitoring.problems import assess
from fluvial.services.api import build_api
from fluvial.services.local_serving import choose_api_auth
from fluvial.serving.api.access import AccessControl, ReadAccess, series_by_id
from fluvial.serving.api.app import api_app
from fluvial.settings import ApiSettings
from fluvial.settings.loading import settings_from
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.api import ROWS, FakeReader, api_client, asked, minute, served
from support.mysql import connect, fetch, serving_api
from support.sql_tables import MemoryStore, memory_database, random_rows, sql_api

GRANTS = {
    "hours": Grant("hours", tables=("sensor_hour",)),
    "views": Grant("views", tables=("all-views",)),
    "everything": Grant("everything", tables=("all-views", "all-tables")),
    "device": Grant("device", topics=("iot.readings",)),
}


def test_only_a_local_trial_needs_no_key_by_default():
    assert settings_from({}).api.auth == "keys"
    assert choose_api_auth(settings_from({})) == "none"
    assert choose_api_auth(settings_from({"api.auth": "keys"})) == "keys"


@pytest.mark.parametrize(("path", "parameters"), [(ROWS, asked("a")), ("/v1/series", {"table": "sensor_minute"})])
@pytest.mark.parametrize(
    ("header", "status"),
    [
        (None, 200),
        ("Bearer views", 200),
        ("Bearer hours", 403),
        (f"Basic {b64encode(b'ada:hours').decode()}", 403),
        ("Bearer device", 403),
        ("Bearer revoked", 401),
        ("Token views", 401),
        ("Bearer", 401),
    ],
)
async def test_api_that_needs_no_key_obeys_the_one_that_is_sent(path, parameters, header, status):
    async with served(
        FakeReader({"sensor_minute": [minute("a", 0)]}), grants=GRANTS.get, anyone=ANONYMOUS_READER
    ) as http:
        answer = await http.get(path, params=parameters, headers={"Authorization": header} if header else {})

    assert answer.status_code == status
    assert status != 200 or "Authorization" in answer.headers["vary"]


def test_mysql_server_that_needs_no_key_obeys_the_password():
    store = MemoryStore(random_rows())
    with memory_database(store) as database, ThreadPoolExecutor(2) as pool:
        api = sql_api(database, store, None, pool)
        api.access_control = AccessControl(GRANTS.get, 0, ANONYMOUS_READER)
        with serving_api(api) as port:
            with connect(port, "") as anyone, connect(port, "hours") as restricted:
                assert fetch(anyone, "SELECT count(*) FROM sensor_minute") == [(len(store.rows["sensor_minute"]),)]
                with pytest.raises(pymysql.MySQLError, match="no read access"):
                    fetch(restricted, "SELECT count(*) FROM sensor_minute")
            with pytest.raises(pymysql.MySQLError, match="unknown, expired or revoked"):
                connect(port, "revoked")


@pytest.mark.parametrize(
    ("permission", "may_read"), [("all-views", False), ("all-tables", True), ("sensor_readings", True)]
)
def test_stored_readings_are_events(permission, may_read):
    grant = Grant("reader", tables=(permission,))
    access = ReadAccess(grant, series_by_id(Catalog([]), ""), lambda: grant)
    assert access.may_read("sensor_readings") == access.permissions.may_read("sensor_readings") == may_read


def test_view_with_the_name_of_the_stored_readings_is_a_view():
    sql = "CREATE TABLE t (a INTEGER); CREATE MATERIALIZED VIEW sensor_readings AS SELECT count(*) AS n FROM t;"
    access = ReadAccess(GRANTS["views"], series_by_id(Catalog([Declaration.from_sql(sql)]), ""), lambda: None)
    assert access.may_read("sensor_readings")


@pytest.mark.parametrize(("key", "sees_errors"), [("views", False), ("everything", True)])
async def test_status_quotes_events_only_for_a_key_that_may_read_them(key, sees_errors):
    status = replace(
        DeploymentStatus(0, None, (), (), (), (), (), (), (), ()),
        paused_inputs=(PausedInput("pay", "worker", "pay", 1, (), "cents: 'secret-1' is no number", "discard it"),),
        paused_views=(PausedView("totals", ("pay[0]",), "ValueError: secret-2"),),
        inspection=Inspection(dead_letter_reasons=(OpenLetters("pay", "FailedCheck", 1, "cents is secret-3"),)),
    )
    reader = FakeReader({})
    reader.key_lookups = None
    with ThreadPoolExecutor(2) as pool:
        api = build_api(ApiSettings(), reader, pool, live=None, status=lambda: assess(status), rules=tuple)
        api.access_control = AccessControl(GRANTS.get, 0, None)
        async with api_client(api_app(api)) as http:
            text = (await http.get("/v1/status", headers={"Authorization": f"Bearer {key}"})).text

    assert "view totals is paused" in text
    assert "FailedCheck" in text
    assert [f"secret-{number}" in text for number in (1, 2, 3)] == [sees_errors] * 3
