"""Converts what earlier releases have left in the deployment topic while it is read."""
