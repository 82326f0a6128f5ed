"""The folder that a launcher puts first on the ``PYTHONPATH`` of a program: see `sitecustomize`."""
