"""MNIST with accelerate, which handles the device and precision of each worker.

    offbeat launch --workers 2 examples/accelerate_mnist.py

Do not start this script with `accelerate launch` or torchrun: an Accelerator that finds their environment variables
trains all processes in lockstep.
"""

import argparse

import torch
from accelerate import Accelerator
from accelerate.utils import send_to_device
from data import mnist
from mnist_plain import Net, accuracy
from torch.nn import functional as F
from torch.utils.data import DataLoader

import offbeat as ob


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--examples", type=int, default=60_000, help="number of training examples")
    parser.add_argument("--lr", type=float, default=0.02)
    args = parser.parse_args()

    torch.manual_seed(0)
    accelerator = Accelerator(mixed_precision="bf16", gradient_accumulation_steps=2)
    train, test = mnist(args.examples)
    loader = DataLoader(train, batch_size=32, shuffle=True, drop_last=True)  # not prepared: see `shard` below
    model, tests = accelerator.prepare(Net(), DataLoader(test, batch_size=1000))
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9, nesterov=True)  # not prepared either
    replica = ob.Replica(model, optimizer=optimizer)
    for epoch in replica.epochs(args.epochs):
        for batches in replica.shard(loader, accumulate=2):  # both minibatches of a step go to the same worker
            total = 0.0
            for batch in batches:
                x, y = send_to_device(batch, accelerator.device)
                loss = F.cross_entropy(model(x), y)
                accelerator.backward(loss)  # divides by gradient_accumulation_steps
                total += loss.detach()
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            replica.step(total / len(batches))
        print(f"epoch {epoch}: accuracy {accuracy(model, tests):.2%}", flush=True)


if __name__ == "__main__":
    main()
