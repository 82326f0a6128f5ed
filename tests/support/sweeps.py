"""Which cases of a test with the marker ``sweep`` belong to the matrix."""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable

EVERY = 5
"""One case in this number stays out of the matrix. It is a prime, so that it does not fall in step with a parameter."""
DEFAULT_METHOD = re.compile(r"added-?moves|automatic", re.IGNORECASE)


def in_matrix(cases: Iterable[str]) -> set[str]:
    """Those of these IDs that belong to the matrix. A case of each test does not, nor any that names the default method.

    Each test begins at another place in its list, so that each method is in some of them.
    """
    tests = defaultdict[str, list[str]](list)
    for case in cases:
        test, _, parameters = case.partition("[")
        if not DEFAULT_METHOD.search(parameters):
            tests[test].append(case)
    left_out = set[str]()
    for test, own in tests.items():
        first = zlib.crc32(test.encode()) % min(EVERY, len(own))
        left_out |= set(own) - set(own[first::EVERY])
    return left_out
