"""offbeat: a worker that trains the stack, with its own AdamW or, for ``gradients``, with the method's steps."""

import sys

from stack import adamw, model, train

import offbeat as ob

net = model()
train(net, ob.Replica(net, optimizer=None if sys.argv[1] == "gradients" else adamw(net)))
