"""`Turns`: lets the guests of a round take turns at the host's link. No input or output.

If k replies share the link, all of them arrive after k times the time of one. The next messages then leave together
too, so an exchange takes 2 k such times. In turns, the first guests upload while the last ones download, and it takes k
+ 1. That holds only if the host's link is the narrow one. If each guest has a slow link of its own, turns only add
waiting. So now and then, one round goes without turns and the next one with them, and their downloads are compared.
"""

from statistics import median

LARGE = 1 << 18
"""Bytes of a reply from which its download can be timed, and turns may pay."""
TRIAL = 64
"""Rounds from one comparison to the next."""


class Turns:
    """Spaces the replies of a round, so that guests take turns at the host's link.

    If k replies share the link, all of them arrive after k times the time of one. The next messages then leave together
    too, so an exchange takes 2 k such times. In turns, the first guests upload while the last ones download, and it
    takes k + 1. That holds only if the host's link is the narrow one. If each guest has a slow link of its own, turns
    only add waiting. So now and then, one round goes without turns and the next one with them, and their downloads are
    compared.
    """

    def __init__(self) -> None:
        self._guests = 0  # that got a reply in the last round
        self._rounds = 0  # since the last comparison began
        self._spacing = 0.0  # seconds for each byte of a reply; 0: no turns
        self._downloads: list[float] = []  # seconds for each byte, of the last round's replies

    def observe(self, size: int, seconds: float) -> None:
        """Record that a guest's last reply of ``size`` bytes was on the wire for this many ``seconds``."""
        if size >= LARGE and seconds > 0:
            self._downloads = [*self._downloads[-self._guests :], seconds / size]

    def pause(self, guests: int, size: int) -> float:
        """The seconds between two replies of a round that ends now, with ``size`` bytes for each of this many
        ``guests``."""
        downloads, self._downloads = self._downloads, []
        if guests < 2 or size < LARGE:
            return 0.0
        self._rounds += 1
        if guests > self._guests or self._rounds >= TRIAL or (self._rounds <= 2 and not downloads):
            self._guests, self._rounds, self._spacing = guests, 0, 0.0
        elif self._rounds == 1:  # the downloads were side by side
            self._spacing = median(downloads) / self._guests
        elif self._rounds == 2 and median(downloads) > self._spacing * (1 + self._guests) / 2:
            self._spacing = 0.0  # alone on the host's link, they were hardly faster
        return self._spacing * size
