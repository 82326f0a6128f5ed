"""The engines that a worker has in place of its method's loop while steps are shared.

engine.py       what both have in common
leading.py      at the main worker: publishes weight deltas, and collects gradients
helping.py      at a helper: follows the weight deltas, and sends gradients
coder.py        the thread in which both make and read pieces
placement.py    whether their copies of the model are on the GPU
participant.py  gives a worker one of them, as the host tells it to
"""
