"""Reads declarations: tables, views and macros in SQL, and topics, functions and pipelines in Python."""
