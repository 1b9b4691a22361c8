"""Topics of other systems: their records are converted to events, and copied exactly once into an event topic."""
