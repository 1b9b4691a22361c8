"""The topic, the schema and the special states of alerts, which rules and views have in common."""

ALERTS_TOPIC = "fluvial.alerts"
ALERT = "fluvial.Alert"
# The JSON of the view's row: a column of a worker's output, and a member of a webhook's body.
ALERT_ROW = "row"
# It is a header of the record, because notifiers that read alerts without the registry only know their own schema.
ROW_HEADER = "fluvial-row"
FIRING = "firing"
# The state of an alert of a view that is only kept in the history.
SUPPRESSED = "suppressed"

# The state of an alert that does not follow from the corrected rows.
WITHDRAWN = "withdrawn"


# The header of a request to correct the alerts of a pipeline's key, or of its answer.
CORRECTION_HEADER = "fluvial-alert-correction"
