"""The devices and readers of office.py and views.sql. It runs in a container, which may be the only way to reach the services.

python traffic.py source          create the topic of the other system
python traffic.py round NUMBER    send events for new rooms, and wait until the API has their rows
"""

import json
import os
import sys
import time

import httpx
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

SOURCE = "doors-of-the-office"
KAFKA = {"bootstrap.servers": os.environ["BROKERS"]}
SECONDS = 240


def create_source():
    admin = AdminClient(KAFKA)
    admin.create_topics([NewTopic(SOURCE, 1)])[SOURCE].result()


def run_round(number):
    gateway, api = os.environ["GATEWAY"], os.environ["API"]
    client = httpx.Client(headers={"Authorization": f"Bearer {os.environ['KEY']}"}, timeout=120)
    rooms, floor = [f"room-{number}-a", f"room-{number}-b"], f"floor-{number}"
    start = (int(time.time()) // 60 - 10) * 60_000
    events = [{"room": room, "event_time": start + 1000 * i, "value": float(i)} for room in rooms for i in range(20)]
    versions = [{"room": room, "floor": floor, "valid_from": "2020-01-01T00:00:00Z"} for room in rooms]
    tenant = f"tenant-{number}"

    def send(path, batch):
        response = client.post(f"{gateway}/v1/{path}", json=batch)
        assert response.json().get("accepted") == len(batch), response.text

    send("topics/rooms/events", versions)
    send("topics/room.readings/events", events)
    send("topics/tenants/events", [{"room": room, "tenant": tenant} for room in rooms])
    producer = Producer(KAFKA)
    for event in events:
        producer.produce(SOURCE, json.dumps(event))
    assert producer.flush(60) == 0

    def wait_for(expected, method, path, **request):
        deadline = time.monotonic() + SECONDS
        while (response := client.request(method, f"{api}/v1/{path}", **request)).json().get("rows") != expected:
            assert response.is_success, response.text
            assert time.monotonic() < deadline, f"{request} returns {response.text}, not {expected}"
            time.sleep(1)

    for table, key, row in (
        ("room_minute", rooms[0], {"count": 20, "peak": 19.0}),
        ("floor_minute", floor, {"total": 380.0}),
        ("visits", rooms[1], {"count": 20}),
    ):
        first, end = (time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(start // 1000 + s)) for s in (0, 60))
        query = {"table": table, "key": key, "from": first, "to": end, "columns": ",".join(row)}
        wait_for([{"window_start": first, **row}], "GET", "query", params=query)
    statement = (
        f"SELECT sum(count) FROM room_minute WHERE room IN {tuple(rooms)} AND window_start > now() - INTERVAL 1 HOUR"
    )
    wait_for([[40]], "POST", "sql", json={"sql": statement})
    noise = {"sql": f"SELECT readings, typical FROM tenant_noise WHERE tenant = '{tenant}'"}
    wait_for([[40, 9.5]], "POST", "sql", json=noise)
    send("topics/tenants/events", [{"room": rooms[0], "removed": True}])
    wait_for([[20, 9.5]], "POST", "sql", json=noise)


if __name__ == "__main__":
    create_source() if sys.argv[1] == "source" else run_round(int(sys.argv[2]))
