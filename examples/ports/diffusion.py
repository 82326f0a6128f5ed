"""A diffusion model of small digits. The loop has a step counter and a limit, checkpoints, and an average of the weights."""

import argparse
import math
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader

import offbeat as ob

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--max-train-steps", type=int, default=1000)
parser.add_argument("--checkpointing-steps", type=int, default=300)
parser.add_argument("--lr", type=float, default=3e-3)
parser.add_argument("--folder", type=Path, default=Path("diffusion"), help="for the data and the checkpoints")
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"
SIGNAL = torch.linspace(0.99, 0.01, 100, device=device)


def prepare(file: Path) -> torch.Tensor:
    """The images [n, 64], from -1 to 1. The first call writes them to ``file``."""
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(torch.tensor(load_digits().data, dtype=torch.float32) / 8 - 1, file)
    return torch.load(file)


def denoising_loss(net: nn.Module, images: torch.Tensor) -> torch.Tensor:
    signal, noise = SIGNAL[torch.randint(len(SIGNAL), (len(images), 1))], torch.randn_like(images)
    noisy = signal.sqrt() * images + (1 - signal).sqrt() * noise
    return nn.functional.mse_loss(net(torch.cat((noisy, signal), 1)), noise)


def cosine(step: int) -> float:
    return min((step + 1) / 50, (1 + math.cos(math.pi * step / args.max_train_steps)) / 2)


with ob.main_process_first():
    images = prepare(args.folder / "digits.pt")
torch.manual_seed(args.seed)
loader = DataLoader(images[:1536], batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(65, 128), nn.SiLU(), nn.Linear(128, 128), nn.SiLU(), nn.Linear(128, 64)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, cosine)
replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler, max_steps=args.max_train_steps)
ema = replica.moving_average(0.98)
for epoch in replica.epochs(math.ceil(args.max_train_steps / len(loader))):
    total, count = 0.0, 0
    for batch in replica.shard(loader):
        loss = denoising_loss(model, batch.to(device))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        replica.step(loss)
        scheduler.step()
        optimizer.zero_grad()
        ema.update_parameters(model)
        total, count = total + loss.item(), count + 1
        for global_step in replica.every(args.checkpointing_steps):
            torch.save(ema.module.state_dict(), args.folder / f"checkpoint-{global_step}.pt")
    print(f"epoch {epoch}: loss {replica.reduce(total / max(1, count), 'mean', wait=60):.4f}")  # an estimate will do

torch.manual_seed(0)
with torch.no_grad():
    print(f"test loss {denoising_loss(ema, images[1536:].repeat(20, 1).to(device)):.4f}")
