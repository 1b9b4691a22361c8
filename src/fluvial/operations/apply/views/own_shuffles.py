"""Deletes the shuffle topics that views had for themselves, once a rebuild has moved them to the shared one."""

from fluvial.base.transport.admin import admin_client, existing_topics
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.provision.topics import delete_topics
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def delete_own_shuffles(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
    """Delete the views' own shuffle topics of all finished rebuilds, with their checkpoints. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or refuses it.
    """
    digests = {name: rebuild.digest for name, rebuild in deployment.rebuilds.items() if rebuild.status == "done"}
    # A rebuild may have an earlier plan than the newest.
    deployed_views = [view.as_deployed([digests[view.name]]) for view in catalog.newest.views if view.name in digests]
    topics = [
        view.own_shuffle_topic
        for view in deployed_views
        if view.matches(digests[view.name]) and view.own_shuffle_topic not in view.topics.values()
    ]
    if topics:
        delete_checkpoints(settings, topics)
        delete_topics(admin_client(settings.kafka), sorted(existing_topics(settings.kafka).intersection(topics)))
