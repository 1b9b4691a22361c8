"""Settings with several items take a list as well as a text with commas."""

import json

import pytest

from fluvial.errors import SettingsError
from fluvial.settings import merge_settings

LISTS = {
    "kafka.brokers": ["a:9092", "b:9092"],
    "kafka.oauth_extensions": ["logicalCluster=a", "identityPoolId=b"],
    "kafka.topic_partitions": ["readings=8", "*.dead-letter=1"],
    "registry.url": ["http://a:8081", "http://b:8081"],
    "cassandra.contact_points": ["a", "b"],
    "worker.pipelines": ["readings", "totals"],
    "worker.declarations": ["tables.sql", "views.sql"],
    "gateway.pseudonyms": ["posts:author", "likes:author"],
    "gateway.dropped_fields": [],
    "gateway.mqtt_routes": ["meters/{meter}=readings", "zigbee2mqtt"],
}


def read_toml(folder, text):
    (folder / "fluvial.toml").write_text(text)
    return merge_settings(environ={}, config_file=folder / "fluvial.toml", cluster_file=folder / "cluster.json")


@pytest.mark.parametrize("name", LISTS)
def test_an_array_means_the_same_as_a_text_with_commas(name, tmp_path):
    from_text = read_toml(tmp_path, f"{name} = '{','.join(LISTS[name])}'")
    assert read_toml(tmp_path, f"{name} = {json.dumps(LISTS[name])}") == from_text


@pytest.mark.parametrize("line", ["kafka.brokers = [9092]", "kafka.brokers = [['a']]", "worker.group = ['a', 'b']"])
def test_other_arrays_are_refused_by_name(line, tmp_path):
    with pytest.raises(SettingsError, match=rf"setting '{line.split()[0]}' in .*fluvial.toml"):
        read_toml(tmp_path, line)


@pytest.mark.parametrize(
    "name", ["worker.repair", "worker.silence_seconds", "sink.raw_readings", "sink.retention_days"]
)
def test_a_removed_setting_is_refused_by_name(name, tmp_path):
    with pytest.raises(SettingsError, match=rf"unknown setting '{name}' in .*fluvial.toml"):
        read_toml(tmp_path, f"{name} = 1")
