"""The devices and readers of the endurance run, against servers that misbehave."""

import json
import random
from datetime import UTC, datetime
from unittest import mock

import httpx
import pyarrow as pa
import pytest
from cassandra import OperationTimedOut

from support.lifecycle.advice import Operator
from support.lifecycle.application import Declarations
from support.lifecycle.model import Model, Order
from support.lifecycle.operations import OPERATIONS
from support.lifecycle.sites import LifecycleError, Outcome
from support.trials.year import devices
from support.trials.year.dashboard import Dashboard
from support.trials.year.outages import Troubles
from support.trials.year.site import ServiceSite
from support.trials.year.trial import generate_year

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
TRUE_ROW = {"customer": "anna", "day": "2026-03-01", "ids": "0 1", "n": 2}


def create_devices(model, respond):
    gateway = httpx.Client(base_url="http://127.0.0.1", transport=httpx.MockTransport(respond))
    return devices.Devices(mock.Mock(start_time=NOW), model, random.Random(1), gateway, lambda order: None)


def read_once(respond, troubles=None):
    """Return the violations. Cassandra has no rows."""
    model = Model(Declarations())
    for order_id, customer in enumerate(("anna", "anna", "boris", "dario")):
        model.add_order(Order(order_id, customer, NOW, 1, is_expired=False))
    model.erase("dario")
    api = httpx.Client(base_url="http://127.0.0.1", transport=httpx.MockTransport(respond))
    dashboard = Dashboard(model, api, mock.Mock(**{"execute.return_value": []}), ["anna"], troubles or Troubles())
    with dashboard.watching():
        pass
    return list(dashboard.violations)


def show_row(view, row):
    return lambda request: httpx.Response(200, text=json.dumps(row) if request.url.params["table"] == view else "")


def test_device_repeats_a_request_with_its_idempotency_key_until_it_is_acknowledged(monkeypatch):
    monkeypatch.setattr(devices, "RETRY_SECONDS", 0)
    answers = [
        httpx.ReadError("reset"),
        httpx.Response(503),
        httpx.Response(429),
        httpx.Response(200, json={"accepted": 1}),
    ]
    respond = mock.Mock(side_effect=answers)
    model = Model(Declarations())

    create_devices(model, respond).send_order("anna", 5)

    requests = [call.args[0] for call in respond.call_args_list]
    assert len(requests) == len(answers)
    assert len({(request.headers["Idempotency-Key"], request.content) for request in requests}) == 1
    assert len(model.list_stored_orders()) == 1


def test_only_an_order_that_can_break_a_check_may_be_rejected_and_it_does_not_count():
    model = Model(Declarations())
    sender = create_devices(model, lambda request: httpx.Response(422))

    sender.send_order("anna", 500)

    assert model.orders == []
    with pytest.raises(LifecycleError, match="with 422"):
        sender.send_order("anna", 5)


def test_reader_accepts_a_true_row():
    assert read_once(show_row("daily", TRUE_ROW)) == []


@pytest.mark.parametrize(
    ("view", "row", "problem"),
    [
        ("daily", TRUE_ROW | {"ids": "0 0"}, "has an order twice"),
        ("daily", TRUE_ROW | {"ids": "0 9"}, "has an order that nobody has sent"),
        ("daily", TRUE_ROW | {"ids": "0 2"}, "has an order of another customer or day"),
        ("daily", TRUE_ROW | {"customer": "dario", "ids": "3", "n": 1}, "has an erased order"),
        ("daily", TRUE_ROW | {"n": 3}, "has another count than ids"),
        ("by_customer", {"customer": "anna", "n": 4}, "counts orders that nobody has sent"),
        ("totals", {"kind": 0, "n": 3}, "counts orders that nobody has sent"),
        ("by_region", {"region": "west", "spent": 1}, "has a region that nobody has sent"),
    ],
)
def test_reader_detects_a_false_row(view, row, problem):
    assert read_once(show_row(view, row)) == [f"the API shows a row of {view} that {problem}"]


def test_read_may_only_fail_while_a_server_is_away():
    troubles = Troubles()
    troubles.stopped_services.begin()
    assert "the API cannot read daily" in read_once(lambda request: httpx.Response(503), troubles)

    troubles.absent_server.begin()
    assert read_once(lambda request: httpx.Response(503), troubles) == []


def test_operator_starts_no_servers_when_one_is_slow(tmp_path):
    failure = Outcome(
        1, "Error: cannot reach the schema registry\n  Try: `fluvial up` to start servers on this machine"
    )
    site = mock.Mock(folder=tmp_path, **{"run_fluvial.side_effect": [failure, Outcome(0, "")]})

    Operator(site, lambda: None).run("plan")

    assert [call.args[0] for call in site.run_fluvial.call_args_list] == [["plan"], ["plan"]]


def test_comparison_repeats_a_read_that_a_returning_node_has_failed(monkeypatch):
    monkeypatch.setattr(ServiceSite, "_create_producer", mock.Mock())
    views = mock.Mock(**{"read.side_effect": [OperationTimedOut(), pa.table({"n": [1]})]})

    assert ServiceSite(views, mock.Mock(), Troubles()).read_rows("totals") == [(1,)]


def test_year_begins_with_each_operation_once():
    assert {step.name for step in generate_year(1).steps[: len(OPERATIONS)]} == set(OPERATIONS)
