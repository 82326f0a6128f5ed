"""A script for DDP, as its users write it: `conv` learns CIFAR-10 with SGD, and `gpt` Shakespeare's characters with AdamW.

With `--post-local`, PyTorch's own averager takes the place of DDP.
"""

import argparse
import random
import time

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.peers import starting_line
from offbeat.tasks import cifar, language
from offbeat.tasks.data import folder

BATCH, CONTEXT, WIDTH, LETTERS = 32, 32, 96, 128
Job = tuple[nn.Module, torch.optim.Optimizer, TensorDataset, TensorDataset]


def conv(examples: int, ranks: int) -> Job:
    data, layers = cifar.load10(folder()), list[nn.Module]()
    train, test = (TensorDataset(x[:examples] / 64 - 2, y[:examples]) for x, y in (data.train, data.test))
    for inputs, outputs in (3, 16), (16, 32), (32, 64):
        layers += (
            nn.Conv2d(inputs, outputs, 3, padding=1, bias=False),
            nn.MaxPool2d(2),
            nn.BatchNorm2d(outputs),
            nn.ReLU(),
        )
    model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 256), nn.ReLU(), nn.Linear(256, 10))
    return model, torch.optim.SGD(model.parameters(), 0.025 * ranks, momentum=0.9, weight_decay=5e-4), train, test


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(LETTERS, WIDTH), nn.Linear(WIDTH, LETTERS)
        self.positions = nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.norm = nn.LayerNorm(WIDTH)

    def forward(self, letters: Tensor) -> Tensor:
        x, mask = self.embedding(letters) + self.positions, nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return self.head(self.norm(x)).mT


def gpt(examples: int, ranks: int) -> Job:
    plays, model = language.characters(folder()), Transformer()
    text = torch.tensor([ord(letter) for letter in plays.vocabulary])[torch.cat([plays.train, plays.test]).long()]
    parts = text[:1_000_000].unfold(0, CONTEXT + 1, 19)[:examples], text[1_000_000:].unfold(0, CONTEXT + 1, CONTEXT + 1)
    train, test = (TensorDataset(rows[:, :-1], rows[:, 1:]) for rows in parts)
    return model, torch.optim.AdamW(model.parameters(), 3e-3 * ranks**0.5, betas=(0.9, 0.99)), train, test


@torch.no_grad()
def evaluate(model: nn.Module, loader: DataLoader) -> tuple[float, float]:
    """The loss, and the accuracy in %."""
    model.eval()
    totals = torch.zeros(3)
    for x, y in loader:
        scores = model(x)
        totals += torch.tensor(
            [cross_entropy(scores, y, reduction="sum"), 100 * (scores.argmax(1) == y).sum(), y.numel()]
        )
    dist.all_reduce(totals)
    return float(totals[0] / totals[2]), float(totals[1] / totals[2])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=["conv", "gpt"])
    for name in "epochs", "examples", "seed":
        parser.add_argument(name, type=int)
    parser.add_argument("--post-local", type=int, metavar="PERIOD")
    parser.add_argument("--pause", type=float, default=0.0, help="mean seconds of a random pause in each step")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(args.seed)
    model, optimizer, train, test = {"conv": conv, "gpt": gpt}[args.job](args.examples, dist.get_world_size())
    averager = PeriodicModelAverager(args.post_local) if args.post_local else None
    model = model if averager else DistributedDataParallel(model)
    sampler, pauses = DistributedSampler(train), random.Random(dist.get_rank())
    loader = DataLoader(train, BATCH, sampler=sampler)
    held_out = DataLoader(test, 250, sampler=DistributedSampler(test, shuffle=False))
    peak, steps = optimizer.param_groups[0]["lr"], args.epochs * len(loader)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, peak, steps, pct_start=0.15, cycle_momentum=False)

    starting_line.wait_for_all()
    time.sleep(0.5)  # the links get their rate
    dist.barrier()
    began, computing, stepping = time.perf_counter(), 0.0, 0.0
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        model.train()
        for x, y in loader:
            before, used = time.perf_counter(), time.thread_time()
            time.sleep(args.pause and pauses.expovariate(1 / args.pause))
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 5.0)
            computing += time.thread_time() - used
            optimizer.step()
            schedule.step()
            if averager:
                averager.average_parameters(model.parameters())
            stepping += time.perf_counter() - before
        if averager:
            average_parameters(model.parameters(), None)
        loss, accuracy = evaluate(model, held_out)
    times = {"seconds": time.perf_counter() - began, "step": stepping / steps, "gradient": computing / steps}
    starting_line.hand_in(loss=loss, accuracy=accuracy, bytes=sum(p.nbytes for p in model.parameters()), **times)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
