"""Shared by the gateway and the API: the HTTP server, API keys, rate limits, access logs, and rejecting remote requests."""
