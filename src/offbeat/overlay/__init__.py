"""Lets several processes run one script in one folder, without writing over each other's files.

As in an overlay file system, a process sees the user's files, but what it changes lands in a folder of its own.

    layer.py      `Overlay`, which decides which file a path stands for
    calls.py      redirects the file functions of Python, PyTorch and safetensors through an overlay
    workers.py    the overlays of a real run, in which only the main worker changes the user's files
    simulated/    the overlay of a simulated run, which changes none of the user's files

Nothing here imports PyTorch, since a launcher installs the overlay before the first line of a script. A real run does
not cover files that other native code opens by name, as SQLite and HDF5 do, nor the files of other programs.
"""
