"""offbeat over slow links: each learner uses torch's AdamW. The script's argument selects the method."""

import torch
from learner import net, train
from work import mode

import offbeat as ob

M = ob.methods
METHODS = {
    "DecoupledDiLoCo": M.DecoupledDiLoCo(),
    "Waiting": M.DecoupledDiLoCo(overtime=0),
    "Compressed": M.Compressed(M.DecoupledDiLoCo()),
    "DiLoCo": M.DiLoCo(period=24),
}
model = net()
replica = ob.Replica(model, METHODS[mode()], optimizer=torch.optim.AdamW(model.parameters()))
train(model, replica.step, replica.id)
