"""Lets several processes run one script in one folder, without writing over each other's files.

    layer.py      `Overlay`: a process sees the user's files, and what it changes lands in a folder of its own
    calls.py      leads the calls of Python, PyTorch and safetensors through an overlay
    workers.py    the overlays of a real run, in which the user's files are the main worker's
    simulated/    the overlay of a simulated run, which changes no file of the user's

Nothing here imports PyTorch, since a launcher installs the overlay before the first line of a script. Files that other native
code opens by their names, as SQLite and HDF5 do, and those of other programs, are not covered in a real run.
"""
