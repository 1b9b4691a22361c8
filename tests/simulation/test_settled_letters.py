"""An `apply` that relaxes a check is killed after it has made its seeds, and so has settled the dead letters too early."""

import random
from dataclasses import replace
from unittest import mock

import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.dead_letters.counting import OpenLetterCounter
from fluvial.testing.loop import ProcessKilled, current_process
from support.lifecycle.advice import Operator
from support.lifecycle.comparison import require_equal_views
from support.lifecycle.model import Model, Status
from support.lifecycle.producer import BUSY_CUSTOMER, MAX_CENTS, Producer
from support.lifecycle.running import SequenceRun, declare_first
from support.lifecycle.simulated_site import simulate
from support.lifecycle.sites import SQL_FILE
from support.lifecycle.steps import parse_sequence

pytestmark = pytest.mark.extended


def kill_after_seed(failpoint):
    if failpoint == "apply.after-seed":
        current_process().kill()
        raise ProcessKilled(failpoint)


class InterruptedEdit(SequenceRun):
    def take_steps(self, site):
        model = Model(declare_first(self.sequence))
        producer = Producer(site, model, random.Random(self.seed))
        operator = Operator(site, producer.send_traffic)
        strict = model.declarations
        relaxed = replace(strict, cents_limit=None)

        def refuse_order():
            producer.send_order(BUSY_CUSTOMER, MAX_CENTS)
            site.wait_until_stored()

        def count_open_letters():
            with open_registry(site.settings.registry) as registry:
                return sum(OpenLetterCounter(site.settings.kafka).count(["orders.dead-letter"], registry).values())

        def interrupt_edit():
            (site.folder / SQL_FILE).write_text(relaxed.write_sql())
            with mock.patch.object(failpoints, "hit", kill_after_seed):
                assert site.run_fluvial(["apply", "--yes"], None, producer.send_traffic).exit_code is None
            assert count_open_letters() == 0

        producer.send_small_orders([BUSY_CUSTOMER])
        refuse_order()
        interrupt_edit()
        (site.folder / SQL_FILE).write_text(strict.write_sql())
        operator.run("apply")
        assert count_open_letters() == 1

        interrupt_edit()
        refuse_order()
        # The relaxed check is not deployed yet, so nothing is sent that the rebuild would take in a second time.
        assert (
            "0 can be sent again"
            in site.run_fluvial(["dead-letters", "redrive", "orders"], None, producer.send_traffic).output
        )
        operator.run("apply")
        assert count_open_letters() == 0
        model.declare(relaxed)
        model.mark(model.select(Status.DEAD_LETTER), Status.COUNTED)
        require_equal_views(site, model)


def test_letters_are_open_again_or_wait_for_the_rebuild():
    failure, log = simulate(InterruptedEdit(parse_sequence(""), 1))

    print(*log, sep="\n")
    assert failure is None, failure
