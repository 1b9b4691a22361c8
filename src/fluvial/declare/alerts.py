"""The topic, the schema and the special states of alerts, which rules and views have in common."""

ALERTS_TOPIC = "fluvial.alerts"
ALERT = "fluvial.Alert"
FIRING = "firing"
# The state of an alert of a view that is only kept in the history.
SUPPRESSED = "suppressed"

# The state of an alert that does not follow from the corrected rows.
WITHDRAWN = "withdrawn"
