"""Producers of events: gateways, social feeds, file imports and simulations; also the ticks of live topics."""
