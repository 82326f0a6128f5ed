"""The engines that a worker has in place of its method's loop while steps are shared.

leading.py  at the main worker: publishes moves, and collects gradients
helping.py  at a helper: follows the moves, and sends gradients
coder.py    the thread in which both make and read pieces
"""
