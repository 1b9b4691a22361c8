"""The names that workers, sinks and readers of alerts share: the topic, the Avro schema, and the special states."""

ALERTS_TOPIC = "fluvial.alerts"
ALERT = "fluvial.Alert"
# The JSON of the view's row: a column of a worker's output, and a member of a webhook's body.
ALERT_ROW = "row"
# That JSON travels in this header of the record, because notifiers that read alerts without the registry only know their own
# schema.
ROW_HEADER = "fluvial-row"
FIRING = "firing"
# An alert in this state is only kept in the history, and is not sent to the webhook.
SUPPRESSED = "suppressed"

# Stored alerts can have this state: they did not follow from rows that were corrected later.
WITHDRAWN = "withdrawn"
