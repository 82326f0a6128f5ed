"""The five papers that offbeat implements."""

from typing import NamedTuple


class Paper(NamedTuple):
    """One of the five papers that offbeat implements, with its methods."""

    title: str
    methods: tuple[str, ...]
    """Those that it proposes or compares, by their names on the command line."""


PAPERS = {
    "dana": Paper("DANA", ("dana-zero", "dana-slim", "dana-dc")),
    "gap-aware": Paper("Gap-Aware", ("gap-aware", "gap-aware-adam", "dana-ga")),
    "gem": Paper("GEM", ("gem",)),
    "slowmo": Paper("SlowMo", ("slowmo", "slowmo-no-average")),
    "jin": Paper("Jin et al.", ("pull-gossip", "push-gossip", "easgd", "eamsgd", "all-reduce")),
}
"""By the name of its study and of its page in the manual."""
