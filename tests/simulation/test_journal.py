"""After a kill, `fluvial plan` names the operation, and `fluvial apply` finishes it. That includes those of earlier releases."""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from fluvial.base.transport.deployment import deployment_topic
from fluvial.base.transport.messages import PlainRecord
from fluvial.testing.loop import ProcessKilled, current_process
from fluvial.testing.simulation import WORKERS_GROUP
from support.lifecycle import simulated_site
from support.lifecycle.producer import ERASED_CUSTOMER
from support.lifecycle.running import SequenceRun
from support.lifecycle.steps import parse_sequence

pytestmark = pytest.mark.extended

TOPIC = deployment_topic(WORKERS_GROUP)
TOTAL_LOSS = "lose:kafka+registry+cassandra+storage"


@dataclass(frozen=True)
class Interruption:
    """The last of some ``steps`` is killed ``after`` a step of its plan, or at a failpoint. Then the plan says ``expected``."""

    steps: str
    after: str
    expected: str
    #: The records that 0.5 would have left instead of the journal, as a function of the journal's entry.
    former_records: Callable[[dict], dict] | None = None
    is_repeated: bool = False


def no_records(entry):
    return {}


def resize_decisions(entry):
    prefix = f"resize-decision|{entry['seal']}|"
    return {f"{prefix}first": {"division": entry["division"]}, f"{prefix}second": {"division": None}}


def pending_restore(entry):
    return {"pending-restore": {"backup": entry["restore"]["backup"]}}


CASES = {
    "undo": Interruption("delete_events undo", "store seeds", "is not finished: its next step is to pause services"),
    "restore": Interruption(TOTAL_LOSS, "pause services", "`fluvial storage restore /"),
    "undo of an edit": Interruption("edit_table:check undo", "record alterations", "--snapshot"),
    "handed-over restore": Interruption(TOTAL_LOSS, "record declarations", "its next step is to wait for workers"),
    "handed-over undo": Interruption("delete_events undo", "record declarations", "is not finished"),
    "resize": Interruption("resize_up", "move the state", "its next step is to switch tasks"),
    "former edit": Interruption("edit_view:join", "record alterations", "its rebuild has begun", no_records),
    "former sealed resize": Interruption("resize_up", "resize.after-seals", "with the previous tasks", no_records),
    "former committed resize": Interruption("resize_up", "move the state", "with the moved state", resize_decisions),
    "former pending restore": Interruption(TOTAL_LOSS, "reset retentions", "storage restore /", pending_restore),
    "former half restore": Interruption(
        TOTAL_LOSS, "record alterations", "`fluvial storage restore` is not", no_records, is_repeated=True
    ),
}
CI_CASES = ("undo", "handed-over undo", "former committed resize", "former pending restore")


class InterruptedSite(simulated_site.SimulatedSite):
    interruption: Interruption
    plans: list[str]

    def run_fluvial(self, arguments, kill, send_traffic):
        outcome = super().run_fluvial(arguments, kill, send_traffic)
        if outcome.exit_code is not None:
            return outcome
        if convert := self.interruption.former_records:
            for key, value in {**convert(self._read_record("operation")), "operation": None}.items():
                self.kafka.append(TOPIC, 0, [PlainRecord(-1, 0, key.encode(), json.dumps(value).encode())])
        self.plans.append(super().run_fluvial(["plan"], None, send_traffic).output)
        if (self._read_record("operation") or {}).get("restore"):
            erasure = super().run_fluvial(
                ["erase", "--key", f"customer={ERASED_CUSTOMER}", "--yes"], None, send_traffic
            )
            assert erasure.exit_code == 1
            assert "is not finished, and it could bring the id back" in erasure.output
        elif self.interruption.after == "record declarations":
            erasure = super().run_fluvial(["erase", "--key", "customer=nobody", "--yes"], None, send_traffic)
            assert erasure.exit_code == 3, erasure.output
            assert "repeat this command after `fluvial apply`" in erasure.output
        last = super().run_fluvial(
            arguments if self.interruption.is_repeated else ["apply", "--yes"], None, send_traffic
        )
        self.plans.append(super().run_fluvial(["plan"], None, send_traffic).output)
        assert self._read_record("operation") is None
        assert self._read_record("pending-restore") in (None, {"backup": ""})
        return replace(last, output=outcome.output + last.output)

    def _read_record(self, key):
        values = [record.value for record in self.kafka.topics[TOPIC][0].records if record.key == key.encode()]
        return json.loads(values[-1]) if values else None

    def _reach_failpoint(self, name):
        run = self._sequence_run
        if self.plans or run.begun_steps < len(run.sequence.steps):
            return
        if name == "operation.after-step" and (entry := self._read_record("operation")):
            name = entry["steps"][entry["done"] - 1]
        if name.startswith(self.interruption.after):
            current_process().kill()
            raise ProcessKilled(name)


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in CI_CASES else pytest.mark.trial) for case in CASES]
)
def test_apply_finishes_what_the_plan_names(case, monkeypatch):
    interruption = CASES[case]
    plans = []
    site_class = type("Site", (InterruptedSite,), {"interruption": interruption, "plans": plans})
    monkeypatch.setattr(simulated_site, "SimulatedSite", site_class)

    failure, log = simulated_site.simulate(SequenceRun(parse_sequence(interruption.steps), 1))

    print(*log, sep="\n")
    assert failure is None, failure
    unfinished_plan, last_plan = plans
    assert interruption.expected in unfinished_plan
    assert "Steps: " in unfinished_plan
    assert last_plan.startswith("No changes")
