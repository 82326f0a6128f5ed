"""A small GPT in the style of nanoGPT, trained by workers that never wait for each other.

    offbeat launch --workers 3 examples/decoupled.py

If you kill a worker or slow it down, the others continue. A killed worker is restarted and joins again. An ordinary
PyTorch script needs only the changes that are marked with ``# offbeat``.
"""

import argparse
import math

import torch
from data import shakespeare
from torch import nn
from torch.nn import functional as F

import offbeat as ob  # offbeat

DEVICE = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"


class Block(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.ln_1, self.ln_2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.proj = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        b, t, c = x.shape
        q, k, v = self.qkv(self.ln_1(x)).view(b, t, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.proj(y.transpose(1, 2).reshape(b, t, c))
        return x + self.mlp(self.ln_2(x))


class GPT(nn.Module):
    def __init__(self, vocabulary: int, context: int, width: int = 64, heads: int = 4, layers: int = 2) -> None:
        super().__init__()
        self.wte, self.wpe = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.ln_f, self.head = nn.LayerNorm(width), nn.Linear(width, vocabulary, bias=False)

    def forward(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        h = self.wte(x) + self.wpe.weight[: x.shape[1]]
        return F.cross_entropy(self.head(self.ln_f(self.blocks(h))).flatten(0, 1), y.flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1800, help="number of steps, of all workers together")
    parser.add_argument("--batch", type=int, default=32)
    parser.add_argument("--context", type=int, default=64)
    args = parser.parse_args()

    torch.manual_seed(0)
    train, test, vocabulary = shakespeare(args.context)
    model = GPT(vocabulary, args.context).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, betas=(0.9, 0.95), weight_decay=0.1)
    replica = ob.Replica(model, ob.methods.DecoupledDiLoCo(), optimizer=optimizer)  # offbeat

    def loss_of(data: torch.utils.data.TensorDataset, count: int) -> torch.Tensor:
        x, y = data[torch.randint(len(data), (count,))]
        return model(x.to(DEVICE), y.to(DEVICE))

    for step in replica.steps(args.steps):  # offbeat
        for group in optimizer.param_groups:  # the learning rate rises for 50 steps, and falls to a tenth
            group["lr"] = 2e-3 * min(1.0, (step + 1) / 50) * (0.55 + 0.45 * math.cos(math.pi * step / args.steps))
        loss = loss_of(train, args.batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        replica.step(loss)  # offbeat
        if step % 50 == 0:
            print(f"step {step}: loss {loss.item():.3f}", flush=True)
    with torch.no_grad():
        print(f"end: test loss {loss_of(test, 1000):.3f}", flush=True)


if __name__ == "__main__":
    main()
