"""The lines that a log shows of a long transfer."""

import pytest

from offbeat.runtime.protocol.wire.progress import INTERVAL, TransferProgress, describe

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("done", "total", "seconds", "text"),
    [
        (12_500_000, 10**8, 5.0, "12.5 of 100.0 MB, 2.5 MB/s, 35 s left"),
        (3_000_000, 10**8, 10.0, "3.0 of 100.0 MB, 300 kB/s, 5 min left"),
        (10**7, 14 * 10**9, 10.0, "10.0 of 14,000.0 MB, 1.0 MB/s, 3.9 h left"),
        (0, 10**6, 7.0, "0.0 of 1.0 MB after 7 s"),
        (10**6, 10**6, 0.0, "1.0 of 1.0 MB after 0 s"),
    ],
)
def test_a_line_has_amount_rate_and_time_left(done: int, total: int, seconds: float, text: str) -> None:
    assert describe(done, total, seconds) == text


def test_only_a_long_transfer_has_lines_and_they_are_apart() -> None:
    transfer = TransferProgress("sending", 10**8, 100.0)
    assert not transfer.line(10**6, 100.0 + INTERVAL - 0.1)
    assert transfer.line(10**7, 100.0 + INTERVAL).startswith("sending: 10.0 of 100.0 MB")
    assert not transfer.line(2 * 10**7, 100.0 + INTERVAL + 1)
    assert transfer.line(3 * 10**7, 100.0 + 2 * INTERVAL)
