"""Presents a torch module and its optimizer as methods need them: as one flat vector, and as a descent rule.

layout.py      which parameters make up the vector, and in which order
parameters.py  reads and writes a module's parameters and gradients as vectors
optimizer.py   converts between torch's optimizers and descent rules
vitals.py      cheap checks of the parameters in each step
"""
