"""Connects a script's ``torch.optim`` optimizer to the method of the run.

optimizer.py        puts the optimizer or its settings into the method, and keeps peers' equal. Read this first.
user_rule.py        the optimizer as the descent rule by which a method takes its local steps
inspection.py       reads the name, the momentum and the state of any optimizer
mixed_precision.py  keeps an optimizer's master weights equal to the model, and cooperates with a ``GradScaler``
"""
