"""Columns of records and events, and their conversion from and to Arrow and Python values."""
