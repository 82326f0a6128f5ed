"""Connects a script's ``torch.optim`` optimizer to the method of the run.

optimizer.py   puts the optimizer, its settings or its learning rate into the method. Read this first.
user_rule.py   the optimizer as the descent rule by which a method takes its local steps
inspection.py  reads the name, the momentum and the state of any optimizer
masters.py     keeps an optimizer's master weights equal to the model
scaling.py     cooperates with a ``GradScaler``
lockstep.py    keeps the optimizers of all peers equal under all-reduce
"""
