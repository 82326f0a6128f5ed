"""MNIST with Lightning Fabric, which handles the device and precision of each worker.

    offbeat launch --workers 2 examples/fabric_mnist.py

Each worker has a Fabric with one device. The loop calls the model that Fabric has wrapped. offbeat gets the module and
the loader without Fabric's wrappers.
"""

import argparse

import torch
from data import mnist
from mnist_plain import Net, accuracy
from torch.nn import functional as F
from torch.utils.data import DataLoader

import offbeat as ob
from offbeat.integrations.fabric import Fabric


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--examples", type=int, default=60_000, help="number of training examples")
    parser.add_argument("--lr", type=float, default=0.05)
    args = parser.parse_args()

    torch.manual_seed(0)
    fabric = Fabric(devices=1, precision="bf16-mixed")  # no strategy, no fabric.launch()
    train, test = mnist(args.examples)
    loader = DataLoader(train, batch_size=64, shuffle=True, drop_last=True)  # not set up by Fabric
    tests = fabric.setup_dataloaders(DataLoader(test, batch_size=1000))
    net = Net()
    model = fabric.setup_module(net)  # first, because it moves the parameters to the device
    optimizer = torch.optim.SGD(net.parameters(), lr=args.lr, momentum=0.9)
    replica = ob.Replica(net, optimizer=optimizer)
    for epoch in replica.epochs(args.epochs):
        for batch in replica.shard(loader):  # each minibatch goes to one of the workers
            x, y = fabric.to_device(batch)
            loss = F.cross_entropy(model(x), y)
            fabric.backward(loss)
            fabric.clip_gradients(model, optimizer, max_norm=1.0)
            replica.step(loss)
        print(f"epoch {epoch}: accuracy {accuracy(model, tests):.2%}", flush=True)


if __name__ == "__main__":
    main()
