"""MNIST in a loop that is written for accelerate. The lines with a comment differ from those of a plain script.

    offbeat launch --workers 2 examples/accelerate_mnist.py

Do not start it with `accelerate launch` or torchrun, whose processes train in lockstep.
"""

import argparse
import math

import torch
from data import mnist
from mnist_plain import Net, accuracy
from torch.nn import functional as F
from torch.utils.data import DataLoader

from offbeat.integrations.accelerate import Accelerator  # instead of accelerate's


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--examples", type=int, default=60_000, help="number of training examples")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--checkpoints", help="a folder for a checkpoint after every 40 steps")
    args = parser.parse_args()

    torch.manual_seed(0)
    accelerator, model = Accelerator(mixed_precision="bf16", gradient_accumulation_steps=2), Net()
    train, test = mnist(args.examples)
    model, optimizer, loader, tests = accelerator.prepare(
        model,
        torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9, nesterov=True),
        DataLoader(train, batch_size=32, shuffle=True, drop_last=True),
        DataLoader(test, batch_size=1000),
    )
    accelerator.max_steps = args.epochs * math.ceil(len(loader) / 2)  # so that the run knows its last step
    for epoch in accelerator.epochs(args.epochs):
        for x, y in loader:
            with accelerator.accumulate(model):
                accelerator.backward(F.cross_entropy(model(x), y))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            if args.checkpoints:
                for step in accelerator.every(40):  # instead of a counter and `if step % 40 == 0:`
                    accelerator.save_state(f"{args.checkpoints}/step-{step}")
        print(f"epoch {epoch}: accuracy {accuracy(model, tests):.2%}", flush=True)
    accelerator.end_training()


if __name__ == "__main__":
    main()
