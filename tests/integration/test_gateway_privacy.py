"""No personal data are stored in plain text: not in Kafka, the gateway's log and files, or rejected messages."""

import json
import time
import uuid
from collections.abc import Iterator
from typing import Any

import grpc
import httpx
import pytest
from confluent_kafka import Consumer, TopicPartition

from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.dead_letters.letters import DeadLetterLog, StoredDeadLetter
from fluvial.deployment.provision.deployment import provision
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_process import GatewayProcess
from support.mosquitto import PROGRAM, Mosquitto
from support.transport import ends
from support.waiting import until

pytestmark = pytest.mark.integration

POSTS = "social.posts"
# Other tests publish to the same topic meanwhile.
NETWORK = f"network-{uuid.uuid4().hex}"


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mosquitto | None]:
    if PROGRAM is None:
        yield None
        return
    mosquitto = Mosquitto(tmp_path_factory.mktemp("mosquitto"))
    mosquitto.start()
    yield mosquitto
    mosquitto.stop()


@pytest.fixture(scope="module")
def gateway(
    cluster_settings: Settings, broker: Mosquitto | None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[GatewayProcess]:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    routes = {"FLUVIAL_GATEWAY__MQTT_ROUTES": "posts/{network}/{author_id}=social.posts"}
    bridge = {"FLUVIAL_GATEWAY__MQTT_URL": broker.url, **routes} if broker else {}
    process = GatewayProcess(s, tmp_path_factory.mktemp("gateway"), FLUVIAL_LOG_LEVEL="debug", **bridge)
    process.start()
    yield process
    process.close()


def post(author: str, **changed: Any) -> dict[str, Any]:
    now_ms = time.time_ns() // 1_000_000
    return {
        "post_id": uuid.uuid4().hex, "author_id": author, "network": NETWORK, "event_time": now_ms, "text": "hello", **changed,
    }  # fmt: skip


def posts_from(kafka: KafkaSettings, begin: list[int]) -> list[tuple[bytes, bytes]]:
    """Return the keys and values of the posts of `NETWORK` from these offsets on."""
    consumer = Consumer(librdkafka_config(kafka) | {"group.id": "reader", "enable.auto.commit": False})
    end = ends(kafka, POSTS, kafka.partitions)
    consumer.assign([TopicPartition(POSTS, p, b) for p, b in enumerate(begin) if end[p] > b])
    found: list[tuple[bytes, bytes]] = []
    while len(found) < sum(end) - sum(begin):
        found += [(m.key() or b"", m.value() or b"") for m in consumer.consume(1_000, 10)]
    consumer.close()
    return [(key, value) for key, value in found if NETWORK.encode() in value]


def list_rejected_messages(settings: Settings, since_ms: int) -> list[StoredDeadLetter]:
    with open_registry(settings.registry) as registry:
        log = DeadLetterLog(settings.kafka, registry)
        letters = log.letters(log.topics([POSTS]))
        return [letter for letter in letters if letter.stage == "receive" and letter.rejected_ms >= since_ms]


@pytest.mark.extended
def test_author_is_stored_nowhere_in_plain_text(
    gateway: GatewayProcess, broker: Mosquitto | None, cluster_settings: Settings
) -> None:
    author, kafka = f"alice-{uuid.uuid4().hex}", cluster_settings.kafka
    begin, started_ms = ends(kafka, POSTS, kafka.partitions), time.time_ns() // 1_000_000
    key = gateway.keys.add("people", (POSTS,))
    headers = {"Authorization": f"Bearer {key}"}
    url = f"{gateway.http_url}/v1/topics/{POSTS}/events"
    good = httpx.post(url, json=[post(author), post(author, event_time="soon")], headers=headers, timeout=60)
    assert (good.json()["accepted"], len(good.json()["rejected"])) == (1, 1)
    for content, kind in ((f'["{author}"', "json"), (f'{{"author_id": "{author}"}}', "senml+json"), (author, "avro")):
        bad = httpx.post(url, content=content, headers={**headers, "Content-Type": f"application/{kind}"}, timeout=60)
        assert bad.status_code in (400, 422)
        assert author not in bad.text
    event = pb.SocialPost(
        post_id="1", author_id=author, network=NETWORK, event_time_ms=time.time_ns() // 1_000_000, text="x"
    )
    with grpc.insecure_channel(gateway.grpc_target) as channel:
        request = pb.PublishRequest(topic=POSTS, posts=pb.SocialPosts(events=[event]))
        response = ingest_pb2_grpc.IngestStub(channel).Publish(
            request, metadata=[("authorization", f"Bearer {key}")], timeout=30
        )
    assert response.accepted == 1
    expected = 2
    if broker is not None:
        with broker.client() as client:
            valid_post = {k: v for k, v in post(author).items() if k not in ("author_id", "network")}
            for payload in (valid_post, {**valid_post, "text": [5]}, f"rubbish of {author}"):
                client.publish(f"posts/{NETWORK}/{author}", json.dumps(payload), qos=1).wait_for_publish(30)
        until(lambda: len(list_rejected_messages(cluster_settings, started_ms)) == 2, 300)
        expected = 3
        for letter in list_rejected_messages(cluster_settings, started_ms):
            assert (letter.headers, letter.payload) == ((("mqtt-topic", b"posts/{network}/{author_id}"),), None)
            assert author not in repr(letter)
    until(lambda: len(posts_from(kafka, begin)) >= expected, 300)
    records = posts_from(kafka, begin)
    pseudonyms = {k for k, _ in records}
    for record_key, value in records:
        assert author.encode() not in record_key
        assert author.encode() not in value
    assert len(pseudonyms) == 1  # the same for all protocols
    for file in (f for f in gateway.folder.rglob("*") if f.is_file()):
        assert author.encode() not in file.read_bytes(), file
        if file.name != "keys.json":
            assert key.encode() not in file.read_bytes(), file
    assert author not in httpx.get(f"{gateway.http_url}/metrics", timeout=60).text
