"""Twin runs: small programs that run alone and on two virtual PCs that share their steps.

Each ``test_*.py`` has the programs of one library, and a table with a `Row` for each. A row either ends with the weights,
logs and files of its lone run, or is refused: no warning excuses a difference. Data are shuffled, as
they are by default. `pcs` has the machines, and `rows` the comparison.

To add a program, write a function that takes a `Seat` and returns an `Outcome`, or a ``change`` for one that exists.
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}.rows")
