"""Computes the gradients of a `Supervised` problem, singly or in batches, with one module for all workers and seeds.

`minibatches` makes the examples and the random numbers of a gradient a function of seed, worker and step.
`recorded_graph` speeds up small models by replaying their tensor operations, and checks that this is valid.
"""
