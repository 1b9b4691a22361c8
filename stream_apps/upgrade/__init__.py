"""Converts the checkpoints of earlier releases while they are loaded, and recognises their marks."""
