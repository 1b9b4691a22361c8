"""The process ``fluvial alerts notify``, which consumes the alerts topic and posts each alert to a webhook.

Alerts that the webhook rejects, or that cannot be decoded, go to a dead-letter topic.
"""

from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.alert_consumer import AlertConsumer, AlertRecord
from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.monitoring.health import monitored
from fluvial.errors import SchemaError, SettingsError
from fluvial.services.lifecycle import stop_on_signal
from fluvial.serving.alerts.delivery import DEAD_LETTERS, AlertDelivery, Webhook, alert_dead_letter
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import DEAD_LETTER


async def run_notifier(settings: Settings) -> None:
    """Post alerts until SIGINT or SIGTERM.

    Raises:
        SettingsError: no webhook is set.
        FluvialError: the notifier could not start, or failed.
    """
    if settings.alerts.secret("webhook_url") is None:
        raise SettingsError("alerts.webhook_url is not set", hint="set FLUVIAL_ALERTS__WEBHOOK_URL=https://…")
    dead, topic = load_schema(DEAD_LETTER), settings.kafka.topic(DEAD_LETTERS)
    with open_registry(settings.registry) as registry:
        try:
            writer = DatumWriter(dead, registry.schema_id(f"{topic}-value", dead))
        except SchemaError as e:
            hint = "declare a view WITH (alert = true) or an alert rule, then run `fluvial apply`"
            raise SchemaError(e.message, hint=hint) from None
    webhook = Webhook(settings.alerts)
    async with open_publisher(settings.kafka) as publisher:

        async def write_dead_letter(r: AlertRecord, stage: str, reason: str) -> None:
            letter = ProducerRecord(r.key, writer.write(alert_dead_letter(r, stage, reason)))
            await (await publisher.publish_records(topic, [letter]))

        deliverer = AlertDelivery(webhook, settings.alerts, write_dead_letter)
        notifier = AlertConsumer(settings.kafka, settings.alerts.group, settings.kafka.topic(ALERTS_TOPIC), deliverer)
        try:
            with stop_on_signal() as stop:
                async with monitored(settings.watch, "webhook", deliverer.not_ready_reason, deliverer.collect):
                    await notifier.run(stop)
        finally:
            await webhook.close()
