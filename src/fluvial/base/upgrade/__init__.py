"""Converts the deployment records and key files of earlier releases while they are read."""
