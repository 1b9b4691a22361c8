"""The Python functions of ``trending.sql`` and ``building.sql``."""

import math

import fluvial

WORD_MOODS = {"love": 3, "good": 2, "happy": 2, "thanks": 1, "sad": -2, "bad": -2, "hate": -3}


@fluvial.function
def sentiment(body: str) -> float:
    moods = [WORD_MOODS[word] for word in body.lower().split() if word in WORD_MOODS]
    return sum(moods) / max(len(moods), 1)


@fluvial.function
def anomaly_score(z: float) -> float:
    return math.erf(abs(z) / math.sqrt(2))
