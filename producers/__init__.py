"""Producers of events: gateways, social feeds, file imports and simulations."""
