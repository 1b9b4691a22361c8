"""The Python functions of the cases."""

import fluvial

WORD_MOODS = {"love": 3, "good": 2, "sad": -2, "bad": -2, "hate": -3}


@fluvial.function
def sentiment(body: str) -> float:
    moods = [WORD_MOODS[word] for word in body.lower().split() if word in WORD_MOODS]
    return sum(moods) / max(len(moods), 1)
