"""Shared by the gateway and the API: API keys, rate limits, and the restriction to this machine."""
