"""The length of a message."""

import re


def sentences(text: str) -> int:
    """How many sentences ``text`` has. Those after the first begin with a capital letter or with "offbeat"."""
    return 1 + len(re.findall(r"\. (?=[A-Z]|offbeat )", text))
