"""The data sets of the examples.

MNIST and tiny Shakespeare are read from the folder that ``OFFBEAT_DATA`` names, or from a default one that `offbeat
tasks` shows. The digits are part of scikit-learn.
"""

import torch
from torch.utils.data import TensorDataset

from offbeat.tasks.data import folder
from offbeat.tasks.language import SHAKESPEARE, characters, windows
from offbeat.tasks.mnist import load


def mnist(examples: int) -> tuple[TensorDataset, TensorDataset]:
    """The first ``examples`` examples of the training set, and the test set; both are normalised."""
    data = load(folder())

    def normalised(images, labels, count):
        return TensorDataset((images[:count].float() / 255 - 0.1307) / 0.3081, labels[:count])

    return normalised(*data.train, examples), normalised(*data.test, 10_000)


def digits() -> tuple[TensorDataset, TensorDataset]:
    """1,400 training images and 397 test images. Each has 8 x 8 pixels and is a vector [64]."""
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    images, labels = torch.tensor(images).float() / 8 - 1, torch.tensor(labels)
    return TensorDataset(images[:1400], labels[:1400]), TensorDataset(images[1400:], labels[1400:])


def shakespeare_text() -> str:
    """Tiny Shakespeare as one text."""
    return SHAKESPEARE.read(folder())["input.txt"].text()


def shakespeare(context: int) -> tuple[TensorDataset, TensorDataset, int]:
    """Training set, test set, and the number of different characters.

    An input is a piece of ``context`` characters. Its target is the piece that begins one character later.
    """
    text = characters(folder())

    def pieces(tokens):
        return TensorDataset(*(part.long() for part in windows(tokens, context)))

    return pieces(text.train), pieces(text.test), len(text.vocabulary)
