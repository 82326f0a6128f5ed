"""`Origins`: the random states from which each pass over shuffled data is listed. No input or output.

The first origin that a worker offers for a pass counts. To the host it is only a text: see `replica.data.origins`.
"""

from typing import Any

from .minibatches import PassKey
from .pass_table import PassTable

SEEDED = "seed"
"""The origin of a pass that is listed from the run's seed, as all were before runs had origins."""
KEPT_ORIGINS = 256
"""How many origins a run keeps of passes that are over."""
MAX_ORIGINS = 4 * KEPT_ORIGINS
"""How many origins a run keeps in all, including those of passes that workers never open."""


class Origins:
    """Keeps the *origin* of each pass over shuffled data: the random states from which workers list its order.

    The first origin that a worker offers for a pass counts. To the host it is only a text: see `replica.data.origins`.
    """

    def __init__(self, passes: PassTable) -> None:
        self._passes = passes
        self._texts: dict[PassKey, str] = {}
        self._is_seeded = False  # whether all are `SEEDED`, because the run has begun without origins

    def of(self, key: PassKey) -> str:
        """The origin of a pass; empty if it has none."""
        return SEEDED if self._is_seeded else self._texts.get(key, "")

    def agree(self, key: PassKey, offer: str, needs_earlier: bool = False) -> str:
        """The origin of a pass, which becomes the ``offer`` if it has none and is not over. See `AskOrigin`."""
        if offer and not (self.of(key) or self._passes.is_over(key)):
            self._texts[key] = offer
            over = sorted(other for other in self._texts if other.series == key.series and self._passes.is_over(other))
            for other in over[
                1 : -KEPT_ORIGINS if needs_earlier else -1
            ]:  # a restarted worker reads the first and the last
                del self._texts[other]
            if len(self._texts) > MAX_ORIGINS:
                del self._texts[next(iter(self._texts))]
        return self.of(key)

    def withdraw(self, key: PassKey) -> None:
        """Forget the origin of a pass, unless a minibatch of it is leased or used."""
        pass_ = self._passes.get(key)
        if pass_ is not None and pass_.next == len(pass_.returned):
            self._texts.pop(key, None)

    def state_dict(self) -> list[Any] | None:
        """The state for a snapshot."""
        return None if self._is_seeded else [[*key, text] for key, text in self._texts.items()]

    def load_state_dict(self, state: list[Any] | None) -> None:
        """Continue from a `state_dict`, which is None if the run's seed decides the order."""
        self._is_seeded = state is None
        self._texts = {PassKey(series, number): text for series, number, text in state or ()}
