from tests.system.twins.pcs import pcs  # noqa: F401
