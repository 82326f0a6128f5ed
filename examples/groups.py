"""Two workers of two processes each. Processes of one worker use DDP or FSDP2; the workers do not wait for each other.

offbeat launch --workers 2 --ranks 2 examples/groups.py             # DistributedDataParallel
offbeat launch --workers 2 --ranks 2 examples/groups.py --shard     # FSDP2: each rank has a part of the model
"""

import argparse
import os

import torch
import torch.distributed as dist
from data import mnist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import offbeat as ob


def choose_device() -> torch.device:
    """A GPU for this rank, if each rank of the worker can have its own, as NCCL requires; else the CPU."""
    worker, rank, ranks = (int(os.environ.get(name, 0)) for name in ("OFFBEAT_WORKER", "RANK", "WORLD_SIZE"))
    if torch.cuda.device_count() < max(1, ranks):
        return torch.device("cpu")
    torch.cuda.set_device((worker * ranks + rank) % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--examples", type=int, default=20_000, help="number of training examples")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--shard", action="store_true", help="use FSDP2 instead of DDP")
    args = parser.parse_args()

    device = choose_device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")  # only the ranks of this worker
    torch.manual_seed(0)
    train, test = mnist(args.examples)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
    if args.shard:
        fully_shard(model, mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
    else:
        model = DistributedDataParallel(model)
    # The automatic mode does not support workers of several ranks, so this script names a method.
    replica = ob.Replica(model, ob.methods.DanaZero(args.lr), group=dist.group.WORLD)
    for x, y in replica.shard(DataLoader(train, batch_size=64, shuffle=True, drop_last=True)):
        loss = F.cross_entropy(model(x.to(device)), y.to(device))  # each rank gets half of a minibatch
        loss.backward()
        replica.step(loss)
    right = sum(int((model(x.to(device)).argmax(1).cpu() == y).sum()) for x, y in DataLoader(test, batch_size=1000))
    print(f"rank {dist.get_rank()} of worker {replica.id}: accuracy {right / len(test):.2%}\n", end="", flush=True)
    replica.leave()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
