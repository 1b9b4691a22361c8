"""The topic, the schema and the special states of alerts."""

ALERTS_TOPIC = "fluvial.alerts"
ALERT = "fluvial.Alert"
# The JSON of the view's row: a column of a worker's output, and a member of a webhook's body.
ALERT_ROW = "row"
# It is a header of the record, because notifiers that read alerts without the registry only know their own schema.
ROW_HEADER = "fluvial-row"
FIRING = "firing"
# The state of an alert of a view that is only kept in the history.
SUPPRESSED = "suppressed"

# Stored alerts can have this state: they did not follow from rows that were corrected later.
WITHDRAWN = "withdrawn"
