"""Released import path of `fluvial.declare.alert_rules`."""

from fluvial.declare.alert_rules import AlertRule, Condition, RateOfChange, Silence, Threshold, ZScore

__all__ = ["AlertRule", "Condition", "RateOfChange", "Silence", "Threshold", "ZScore"]
