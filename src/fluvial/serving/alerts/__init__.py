"""Reads stored alerts, and delivers new ones to a webhook."""
