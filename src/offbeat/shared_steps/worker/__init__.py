"""The engines that carry a worker's shared steps over its connection. They take the place of the method's own loop.

participant.py  gives a worker the engine of the role that the host assigns
leading.py      the main worker's engine: publishes weight deltas, and collects gradients
helping.py      a helper's engine: follows the weight deltas, and sends gradients
engine.py       their base class, their thread for coding, and whether their copies of the model are on the GPU
"""
