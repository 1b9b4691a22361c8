"""Producers of events: gateways, social feeds, file imports and simulations; also the ticks of live topics."""

from fluvial._released import locate_released_modules

__path__.append(locate_released_modules(__name__))
