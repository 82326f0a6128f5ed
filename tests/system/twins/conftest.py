import pytest

from tests.system.twins.pcs import pcs  # noqa: F401

pytest.register_assert_rewrite("tests.system.twins.rows")
