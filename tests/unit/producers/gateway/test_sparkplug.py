"""Sparkplug B without a broker: the names of aliases, and data that waits for a birth."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway import sparkplug
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.sparkplug import BirthFile, SparkplugDecoder, SparkplugEvents, rebirth_payload
from fluvial.schemas import sparkplug_pb2 as pb
from support.gateway_ingest import NOW_MS

ASK = "spBv1.0/g/NCMD/n"
UNNAMED = "unknown alias 1: no birth has named it"


def metric(name: str = "", alias: int | None = None, **value: Any) -> Any:
    m = pb.Payload.Metric(**value)
    if name:
        m.name = name
    if alias is not None:
        m.alias = alias
    return m


def bd_seq(number: int) -> Any:
    return metric("bdSeq", datatype=4, long_value=number)


def payload(seq: int | None, *metrics: Any) -> bytes:
    return pb.Payload(timestamp=NOW_MS, seq=seq, metrics=list(metrics)).SerializeToString()


class Host:
    """Passes messages to the decoder like a bridge. Defaults: QoS 0, first connection."""

    def __init__(self, births: BirthFile | None = None) -> None:
        self.nodes = SparkplugDecoder(births)
        self.connection, self.session, self.now_ms = 1, 1, NOW_MS

    def receive(self, kind: str, data: bytes, *, qos: int = 0, repeated: bool = False) -> SparkplugEvents:
        """``kind`` is that of the topic, with the device after a slash."""
        kind, _, device = kind.partition("/")
        topic = f"spBv1.0/g/{kind}/n" + (f"/{device}" if device else "")
        return self.nodes.decode(
            MqttMessage(topic, data, 0, qos, self.connection, self.now_ms, repeated), session=self.session
        )

    def read(self, kind: str, data: bytes, **options: Any) -> list[Any]:
        """Return (sensor, metric, value) of each reading, and the reasons of the others."""
        return shown(self.receive(kind, data, **options).events)

    def reconnect(self, *, keeps_session: bool = True) -> None:
        self.connection += 1
        if not keeps_session:
            self.session = self.connection


def shown(events: Any) -> list[Any]:
    return [e.reason if isinstance(e, UnparsedEvent) else (e["sensor_id"], e["metric"], e["value"]) for _, e in events]


def test_births_name_the_aliases_of_data() -> None:
    host = Host()
    birth = payload(0, bd_seq(0), metric("temp", 1, double_value=1.0), metric("on", 2, boolean_value=True))
    assert host.receive("NBIRTH", birth).rebirth is None
    assert host.read("NBIRTH", birth) == [("g/n", "temp", 1.0), ("g/n", "on", 1.0)]
    assert host.read("DBIRTH/d", payload(1, metric("level", 1, datatype=3, int_value=2**32 - 5))) == [
        ("g/n/d", "level", -5.0)
    ]
    data = payload(2, metric(alias=1, int_value=7, timestamp=NOW_MS - 5), metric(alias=1, is_null=True))
    found = host.receive("DDATA/d", data)
    assert [e for _, e in found.events] == [
        {"sensor_id": "g/n/d", "metric": "level", "event_time": NOW_MS - 5, "value": 7.0},
        {"sensor_id": "g/n/d", "metric": "level", "event_time": NOW_MS, "value": None},
    ]
    assert found.rebirth is None
    assert host.nodes.gaps == 0


def test_data_after_a_missed_restart_gets_the_new_names() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, bd_seq(3), metric("temperature", 1, double_value=20.0)))
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=21.0))) == [("g/n", "temperature", 21.0)]
    host.reconnect()
    # By chance, the sequence numbers continue as if nothing had been missed.
    found = host.receive("NDATA", payload(2, metric(alias=1, double_value=1013.0)))
    assert (found.events, found.rebirth) == ([], ASK)
    birth = payload(
        0, bd_seq(4), metric("pressure", 1, double_value=1014.0), metric("temperature", 2, double_value=19.0)
    )
    assert host.read("NBIRTH", birth) == [
        ("g/n", "pressure", 1013.0), ("g/n", "pressure", 1014.0), ("g/n", "temperature", 19.0),
    ]  # fmt: skip
    assert host.read("NDATA", payload(1, metric(alias=2, double_value=18.0))) == [("g/n", "temperature", 18.0)]


def test_data_after_a_gap_waits_for_the_next_birth() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)))
    for seq in (1, 2):
        assert host.receive("NDATA", payload(seq, metric(alias=1, double_value=1.0))).rebirth is None
    found = host.receive("NDATA", payload(6, metric(alias=1, double_value=2.0)))
    assert (found.events, found.rebirth, host.nodes.gaps) == ([], ASK, 3)
    assert host.read("NDATA", payload(7, metric(alias=1, double_value=3.0))) == []
    assert host.nodes.waiting.messages == 2
    assert [v for _, _, v in host.read("NBIRTH", payload(0, metric("t", 1, double_value=4.0)))] == [2.0, 3.0, 4.0]
    assert (host.nodes.waiting.messages, host.nodes.waiting.bytes) == (0, 0)


def test_sequence_numbers_wrap_at_256_without_a_gap() -> None:
    host = Host()
    host.read("NBIRTH", payload(250, metric("t", 1, double_value=1.0)))
    for seq in range(251, 251 + 300):
        assert host.read("NDATA", payload(seq % 256, metric(alias=1, double_value=2.0))) == [("g/n", "t", 2.0)]
    assert host.nodes.gaps == 0


def test_metrics_with_names_do_not_wait() -> None:
    host = Host()
    data = payload(
        9, metric("pressure", 1, double_value=1.0), metric(alias=2, double_value=2.0), metric("t", double_value=3.0)
    )
    assert host.read("NDATA", data) == [("g/n", "pressure", 1.0), ("g/n", "t", 3.0)]
    assert host.read("NBIRTH", payload(0, metric("level", 2, double_value=4.0))) == [
        ("g/n", "level", 2.0),
        ("g/n", "level", 4.0),
    ]


UNTYPED = 'an integer that may be negative: no birth has stated its datatype: "t"'
# The datatype, a value as clients encode it, and its meaning.
INTEGERS = [
    (1, {"int_value": 2**8 - 12}, -12), (1, {"int_value": 2**32 - 12}, -12), (2, {"int_value": 2**16 - 12}, -12),
    (2, {"int_value": 2**32 - 12}, -12), (2, {"int_value": 200}, 200), (3, {"int_value": 2**32 - 12}, -12),
    (3, {"long_value": 2**64 - 12}, -12), (4, {"long_value": 2**64 - 12}, -12), (4, {"int_value": 2**32 - 12}, -12),
    (4, {"long_value": 2**32 - 12}, 2**32 - 12), (5, {"int_value": 244}, 244), (6, {"int_value": 2**16 - 12}, 2**16 - 12),
    (7, {"int_value": 2**32 - 12}, 2**32 - 12), (8, {"long_value": 2**63}, 2**63),
]  # fmt: skip


@pytest.mark.parametrize(("birth_kind", "data_kind"), [("NBIRTH", "NDATA"), ("DBIRTH/d", "DDATA/d")])
@pytest.mark.parametrize(("name", "alias"), [("t", None), ("t", 1), ("", 1)])
def test_integers_have_the_type_of_their_birth(birth_kind, data_kind, name, alias, tmp_path) -> None:
    for datatype, encoded, expected in INTEGERS:
        birth = payload(0, metric("t", alias, datatype=datatype))
        data = payload(1, metric(name, alias, **encoded))
        host = Host(BirthFile(tmp_path / "births"))
        before_birth = host.receive(data_kind, data)
        assert (before_birth.events, before_birth.rebirth) == ([], ASK)
        readings = host.read(birth_kind, birth, qos=1) + host.read(data_kind, data)
        restarted = Host(BirthFile(tmp_path / "births"))
        restarted.session = 0
        readings += restarted.read(data_kind, data, qos=1)
        assert [value for _, _, value in readings] == [expected] * 3, (datatype, encoded)


def test_rebirth_replaces_the_types() -> None:
    host = Host()
    for datatype, expected in ((3, -1), (7, 2**32 - 1)):
        host.read("NBIRTH", payload(0, metric("t", datatype=datatype)))
        assert host.read("NDATA", payload(1, metric("t", int_value=2**32 - 1))) == [("g/n", "t", expected)]


def test_without_a_birth_only_integers_that_may_be_negative_are_rejected() -> None:
    host = Host()
    metrics = [metric("t", int_value=value) for value in (5, 1_000, 2**32 - 1)]
    typed = metric("t", datatype=3, int_value=2**32 - 1)
    assert [value for _, _, value in host.read("NDATA", payload(1, *metrics, typed))] == [5, 1_000, -1]
    assert shown(host.nodes.expired(NOW_MS + 60_000)) == [UNTYPED]
    assert host.read("DDATA/d", payload(2, metrics[2]), qos=1) == [UNTYPED]


def test_data_of_a_device_waits_for_its_own_birth() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, metric("a", 1, double_value=1.0)))
    host.read("DBIRTH/d", payload(1, metric("b", 2, double_value=1.0)))
    host.reconnect()
    assert host.read("DDATA/d", payload(7, metric(alias=2, double_value=2.0))) == []
    assert host.read("NDATA", payload(8, metric(alias=1, double_value=3.0))) == []
    assert host.read("NBIRTH", payload(0, metric("x", 1))) == [("g/n", "x", 3.0)]
    assert host.read("DBIRTH/other", payload(1, metric("z", 3))) == []
    assert host.read("DBIRTH/d", payload(2, metric("y", 2))) == [("g/n/d", "y", 2.0)]


def test_delayed_death_of_an_earlier_session_is_ignored() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, bd_seq(255), metric("t", 1, double_value=1.0)))
    host.read("NBIRTH", payload(0, bd_seq(0), metric("p", 1, double_value=1.0)))
    assert host.read("NDEATH", payload(None, bd_seq(255)), qos=1) == []
    found = host.receive("NDATA", payload(1, metric(alias=1, double_value=2.0)))
    assert (shown(found.events), found.rebirth, host.nodes.gaps) == ([("g/n", "p", 2.0)], None, 0)


@pytest.mark.parametrize("death", [payload(None, bd_seq(4)), payload(None)], ids=["of its session", "without bdSeq"])
def test_death_of_a_node_invalidates_its_names_and_those_of_its_devices(death: bytes) -> None:
    host = Host()
    host.read("NBIRTH", payload(0, bd_seq(4), metric("t", 1, double_value=1.0)))
    host.read("DBIRTH/d", payload(1, metric("b", 2, double_value=1.0)))
    assert host.read("DDATA/e", payload(2, metric(alias=1, double_value=1.0))) == []
    assert host.read("NDEATH", death, qos=1) == [UNNAMED]  # the birth of the next session would give it a wrong name
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=1.0))) == []
    assert host.read("DDATA/d", payload(2, metric(alias=2, double_value=1.0))) == []


def test_death_of_a_device_invalidates_only_its_names() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)))
    assert host.read("DDATA/d", payload(1, metric(alias=1, double_value=1.0))) == []
    assert host.read("DDEATH/d", payload(2)) == [UNNAMED]
    assert host.read("NDATA", payload(3, metric(alias=1, double_value=1.0))) == [("g/n", "t", 1.0)]


def test_waiting_data_is_limited_and_the_oldest_is_rejected_first(monkeypatch: pytest.MonkeyPatch) -> None:
    size = len(payload(1, metric(alias=1, double_value=0.0)))
    for most_messages, most_bytes in ((3, 1 << 20), (100, 3 * size)):
        monkeypatch.setattr(sparkplug, "MAX_PENDING_MESSAGES", most_messages)
        monkeypatch.setattr(sparkplug, "MAX_PENDING_BYTES", most_bytes)
        host = Host()
        data = [payload(i, metric(alias=1, double_value=float(i))) for i in range(1, 6)]
        assert [host.read(kind, d) for kind, d in zip(["DDATA/d", *["NDATA"] * 4], data, strict=True)] == [
            [], [], [], [UNNAMED], [UNNAMED],
        ]  # fmt: skip
        assert [v for _, _, v in host.read("NBIRTH", payload(0, metric("t", 1)))] == [3.0, 4.0, 5.0]


def test_data_waits_for_a_minute_and_not_again_before_the_next_birth() -> None:
    host = Host()
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=1.0))) == []
    assert host.nodes.expired(NOW_MS + 59_999) == []
    host.now_ms += 60_000
    assert shown(host.nodes.expired(host.now_ms)) == [UNNAMED]
    found = host.receive("NDATA", payload(2, metric(alias=1, double_value=1.0)))
    assert (shown(found.events), found.rebirth) == ([UNNAMED], ASK)
    assert host.read("NBIRTH", payload(0, metric("t", 1, double_value=2.0))) == [("g/n", "t", 2.0)]
    assert host.read("NDATA", payload(9, metric(alias=1, double_value=1.0))) == []


def test_data_with_an_alias_that_the_birth_lacks_is_rejected() -> None:
    host = Host()
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=1.0))) == []
    assert host.read("NBIRTH", payload(0, metric("t", 2, double_value=2.0))) == [UNNAMED, ("g/n", "t", 2.0)]


def test_data_at_qos_1_does_not_wait() -> None:
    host = Host()
    found = host.receive("NDATA", payload(1, metric(alias=1, double_value=1.0)), qos=1)
    assert (shown(found.events), found.rebirth) == ([UNNAMED], ASK)


def test_names_at_qos_1_survive_a_connection_but_not_the_session() -> None:
    host = Host()
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)), qos=1)
    host.reconnect()
    data = [payload(seq, metric(alias=1, double_value=2.0)) for seq in range(4)]
    assert host.read("NDATA", data[1], qos=1) == [("g/n", "t", 2.0)]
    assert host.read("NDATA", data[2]) == []  # at QoS 0 it may have overtaken a birth
    host.reconnect(keeps_session=False)
    assert host.read("NDATA", data[3], qos=1) == [UNNAMED]


def test_births_at_qos_1_survive_a_restart_of_the_gateway(tmp_path: Path) -> None:
    path = tmp_path / "births"
    host = Host(BirthFile(path))
    host.read("NBIRTH", payload(0, metric("old", 1, double_value=1.0)), qos=1)
    host.read("DBIRTH/d", payload(1, metric("level", 1, datatype=3, int_value=1)), qos=1)
    host.read("NBIRTH", payload(0, metric("new", 1, double_value=1.0)), qos=1)
    with path.open("a") as file:
        file.write('["g", "n", "", {"1": ["ha')  # killed in the middle of a line
    for _ in range(2):
        host = Host(BirthFile(path))
        host.session = 0  # the broker has kept it
        found = host.receive("NDATA", payload(7, metric(alias=1, double_value=2.0)), qos=1)
        assert (shown(found.events), found.rebirth) == ([("g/n", "new", 2.0)], ASK)
        assert host.read("DDATA/d", payload(8, metric(alias=1, int_value=2**32 - 5)), qos=1) == [
            ("g/n/d", "level", -5.0)
        ]
    assert len(path.read_text().splitlines()) == 2
    host = Host(BirthFile(path))
    assert host.read("NDATA", payload(9, metric(alias=1, double_value=2.0)), qos=1) == [UNNAMED]


def test_births_at_qos_0_do_not_survive_a_restart(tmp_path: Path) -> None:
    host = Host(BirthFile(tmp_path / "births"))
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)))
    assert (tmp_path / "births").read_text() == ""
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)), qos=1)
    host.read("NBIRTH", payload(0, metric("p", 1, double_value=1.0)))
    host = Host(BirthFile(tmp_path / "births"))
    host.session = 0
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=1.0)), qos=1) == [UNNAMED]


def test_only_one_rebirth_is_requested_for_many_waiting_messages() -> None:
    host = Host()

    def asked(at_ms: int, kind: str = "NDATA", seq: int = 9) -> bool:
        host.now_ms = at_ms
        return (
            host.receive(kind, payload(seq, metric("t" if "B" in kind else "", 1, double_value=1.0))).rebirth
            is not None
        )

    assert [asked(at) for at in (5, 6, 7, 40_000, 40_001, 1)] == [True, False, False, True, False, True]
    assert not asked(50_000, "NBIRTH", 0)
    assert [asked(50_001, seq=1), asked(50_002, seq=7), asked(50_003, seq=12)] == [False, True, False]
    assert not asked(50_004, "NBIRTH", 0)
    assert [asked(50_005, seq=7), asked(60_002, seq=8)] == [
        False,
        True,
    ]  # births that follow one another change nothing
    host.reconnect()
    assert asked(60_003, seq=9)  # the response may have been missed


def test_rebirth_command_has_a_timestamp_and_no_sequence_number() -> None:
    command = pb.Payload.FromString(rebirth_payload(NOW_MS))
    (rebirth,) = command.metrics
    assert (rebirth.name, rebirth.datatype, rebirth.boolean_value) == ("Node Control/Rebirth", 11, True)
    assert (command.timestamp, rebirth.timestamp, command.HasField("seq")) == (NOW_MS, NOW_MS, False)


def test_compressed_payload_is_rejected() -> None:
    packed = pb.Payload(seq=0, uuid="SPBV1.0_COMPRESSED", body=b"\x1f\x8b").SerializeToString()
    host = Host()
    host.read("NBIRTH", payload(0, metric("t", 1, double_value=1.0)))
    (reason,) = host.read("NBIRTH", packed)
    assert "compressed" in reason
    assert host.read("NDATA", payload(1, metric(alias=1, double_value=1.0))) == []  # its new name is not known


def test_metric_name_that_is_not_utf8_is_rejected() -> None:
    """Found by atheris: proto2 lets it through as bytes, and one such birth ended the bridge."""
    birth = payload(0, metric("t", 1, double_value=1.0)).replace(b"\x0a\x01t", b"\x0a\x01\xf4")
    assert Host().read("NBIRTH", birth) == ["a metric whose name is not UTF-8"]


def test_first_delivery_on_a_second_connection_is_no_gap() -> None:
    host = Host()
    for seq, kind in enumerate(("NBIRTH", "NDATA", "NDATA", "NDATA")):
        message = payload(seq, metric("t", 1, double_value=1.0))
        assert host.receive(kind, message, qos=1, repeated=seq in (1, 2)).rebirth is None
    assert host.nodes.gaps == 0


def test_redelivered_messages_are_no_gap() -> None:
    host = Host()
    for seq, kind in enumerate(("NBIRTH", "NDATA", "NDATA")):
        host.receive(kind, payload(seq, metric("t", 1, double_value=1.0)), qos=1)
    assert host.receive("NDATA", payload(1, metric(alias=1, double_value=1.0)), qos=1, repeated=True).rebirth is None
    host.receive("NDATA", payload(3, metric(alias=1, double_value=1.0)), qos=1)
    assert host.nodes.gaps == 0


def test_messages_of_hosts_are_ignored_and_unknown_ones_rejected() -> None:
    def read(topic: str, data: bytes) -> list[Any]:
        return shown(SparkplugDecoder().decode(MqttMessage(topic, data, 0, 1, 1, NOW_MS)).events)

    assert read("spBv1.0/STATE/host", b"ONLINE") == read(ASK, rebirth_payload(NOW_MS)) == []
    assert read("spBv1.0/g/NRECORD/n", payload(0)) == read("spBv1.0", b"") == ["not a topic of Sparkplug B"]
    (reason,) = read("spBv1.0/g/NDATA/n", pb.Payload(body=b"\x01").SerializeToString())
    assert "body" in reason


@given(
    st.lists(st.tuples(st.sampled_from(["NBIRTH", "NDATA", "DDATA/d", "DDEATH/d", "NDEATH"]), st.binary(max_size=60)))
)
def test_any_bytes_are_handled(messages: list[tuple[str, bytes]]) -> None:
    host = Host()
    for kind, data in messages:
        assert all(isinstance(e, UnparsedEvent | dict) for _, e in host.receive(kind, data).events)
    assert host.nodes.waiting.messages <= len(messages)
