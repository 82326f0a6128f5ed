"""Convolutional networks for images, mostly ResNets as in their papers. They take raw bytes and normalise them.

`WinogradConv` speeds up the convolutions on 4 x 4 pixels, on which `resnet6` would otherwise spend half of its time.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional as F

POINTS = 0.0, 1.0, -1.0, 2.0, -0.5, 0.5
"""Where the polynomials are evaluated. Small numbers keep the rounding near that of a plain convolution."""


class WinogradConv(nn.Conv2d):
    """``Conv2d(channels, width, 3, padding=1, bias=False)`` for 4 x 4 pixels, with a quarter of the multiplications.

    Lavin, Gray. Fast Algorithms for Convolutional Neural Networks. arXiv:1509.09308. A convolution multiplies two
    polynomials, whose coefficients are the image and the mirrored filter. So it can evaluate both at 6 x 6 points,
    multiply the values, and interpolate. The result has its channels last in memory.
    """

    of_image: Tensor  # evaluates an image [36, 16]
    of_filter: Tensor  # evaluates a filter [36, 9]
    to_image: Tensor  # interpolates, and drops the margin [16, 36]

    def __init__(self, channels: int, width: int) -> None:
        super().__init__(channels, width, 3, padding=1, bias=False)
        powers = torch.linalg.vander(torch.tensor(POINTS, dtype=torch.float64))
        along_a_side = {
            "of_image": powers[:, :4],
            "of_filter": powers[:, :3].flip(1),
            "to_image": powers.inverse()[1:5],
        }
        for name, matrix in along_a_side.items():
            self.register_buffer(name, torch.kron(matrix.contiguous(), matrix.contiguous()), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        n = len(x)
        images = self.of_image.to(x).expand(n, -1, -1).bmm(x.flatten(2).mT)  # [n, 36, channels]
        filters = self.of_filter.to(x) @ self.weight.permute(2, 3, 1, 0).reshape(9, -1)
        products = images.transpose(0, 1).bmm(filters.view(36, self.in_channels, -1))  # [36, n, width]
        pixels = self.to_image.to(x).expand(n, -1, -1).bmm(products.transpose(0, 1))  # [n, 16, width]
        return pixels.mT.view(n, -1, 4, 4)


Numbers = tuple[float, float, float]


class Classifier(nn.Module):
    """The base class of the networks in this file: ``uint8 Tensor[n, 3, h, w]`` in, scores ``Tensor[n, classes]`` out.

    Pixels are normalised here and not in advance, because as bytes they take a quarter of the memory.
    """

    mean: Tensor
    std: Tensor

    def __init__(self, stem: nn.Module, body: nn.Module, head: nn.Linear, mean: Numbers, std: Numbers) -> None:
        """``mean`` and ``std`` are those of the three colours of the training set, with pixels scaled to 0..1."""
        super().__init__()
        self.stem, self.body, self.head = stem, body, head
        for name, numbers in (("mean", mean), ("std", std)):
            self.register_buffer(name, torch.tensor(numbers).view(3, 1, 1), persistent=False)
        for m in self.modules():
            if isinstance(m, nn.Conv2d):
                nn.init.kaiming_normal_(m.weight, mode="fan_out", nonlinearity="relu")

    def forward(self, pixels: Tensor) -> Tensor:
        x = (pixels.to(self.mean.dtype) / 255 - self.mean) / self.std
        return self.head(self.body(self.stem(x)).mean((2, 3)))  # type: ignore[no-any-return]


def convnet(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """Three convolutions with batch normalisation, for 32 x 32 images on a machine without GPU: 16, 32 and 64 channels.

    25,114 parameters for 10 classes. A gradient takes a thirtieth of the time of one of `resnet20`.
    """
    body = nn.Sequential(_unit(16, 32, stride=2), _unit(32, 64, stride=2))
    return Classifier(_unit(3, 16, kernel=5, stride=3), body, nn.Linear(64, classes), mean, std)


def resnet6(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """A residual network for 32 x 32 images on a machine without GPU: two blocks, of 48 and 64 channels.

    101,770 parameters for 10 classes. As in the networks for ImageNet, a stride and a pooling first divide the sides of
    an image by four. Its activation is SiLU. A gradient takes about twice the time of one of `convnet`.
    """
    first = nn.Conv2d(3, 32, 4, 2, 1, bias=False)
    stem = nn.Sequential(ChannelsLast(), first, nn.MaxPool2d(3, 2, 1), nn.BatchNorm2d(32), nn.SiLU())
    narrow = SmoothBasic(32, 48, 2, nn.Sequential(nn.AvgPool2d(2), Padded(48, 1)))
    wide = SmoothBasic(48, 64, 1, Padded(64, 1))
    narrow.conv2, wide.conv1, wide.conv2 = WinogradConv(48, 48), WinogradConv(48, 64), WinogradConv(64, 64)
    body = nn.Sequential(narrow, wide, nn.AvgPool2d(4))  # the gradient of a mean would not have its channels last
    return Classifier(stem, body, nn.Linear(64, classes), mean, std)


def resnet20(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """ResNet-20 for 32 x 32 images: 16, 32 and 64 channels, three blocks each, 269,722 parameters for 10 classes.

    He, Zhang, Ren, Sun. Deep Residual Learning for Image Recognition. arXiv:1512.03385, section 4.2, with its
    shortcuts without parameters (option A).
    """
    body = _stages(16, [(16, 3, 1), (32, 3, 2), (64, 3, 2)], lambda c, w, s: Basic(c, w, s, Padded(w, s)))
    return Classifier(_unit(3, 16), body, nn.Linear(64, classes), mean, std)


def resnet18(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """ResNet-18 with a 3 x 3 stem for 32 x 32 images: 11,173,962 parameters for 10 classes.

    The text of SlowMo (Wang, Tantia, Ballas, Rabbat, arXiv:1910.00643) names ResNet-18 for CIFAR-10. We assume the
    usual form: the ImageNet network of arXiv:1512.03385 with stride 1 and no pooling at the start, and projections
    (option B) if the shape changes.
    """
    body = _stages(
        64, [(64, 2, 1), (128, 2, 2), (256, 2, 2), (512, 2, 2)], lambda c, w, s: Basic(c, w, s, _project(c, w, s))
    )
    return Classifier(_unit(3, 64), body, nn.Linear(512, classes), mean, std)


def wrn_16_4(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """Wide ResNet 16-4 without dropout: 64, 128 and 256 channels, two blocks each, 2,748,890 parameters for 10 classes.

    Zagoruyko, Komodakis. Wide Residual Networks. arXiv:1605.07146.
    """
    body = _stages(16, [(64, 2, 1), (128, 2, 2), (256, 2, 2)], Wide)
    end = nn.Sequential(body, nn.BatchNorm2d(256), nn.ReLU())
    return Classifier(nn.Conv2d(3, 16, 3, padding=1, bias=False), end, nn.Linear(256, classes), mean, std)


def resnet50(classes: int, mean: Numbers, std: Numbers) -> Classifier:
    """ResNet-50 for ImageNet: 25,557,032 parameters for 1000 classes.

    arXiv:1512.03385, with the stride in the 3 x 3 convolution as in torchvision (He et al. have it in the first 1 x 1).
    """
    stages = [(64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)]
    stem = nn.Sequential(
        nn.Conv2d(3, 64, 7, 2, 3, bias=False), nn.BatchNorm2d(64), nn.ReLU(), nn.MaxPool2d(3, 2, padding=1)
    )
    return Classifier(
        stem, _stages(64, stages, BottleneckBlock, BottleneckBlock.GROWTH), nn.Linear(2048, classes), mean, std
    )


class Basic(nn.Module):
    """The basic residual block: two 3 x 3 convolutions and a shortcut."""

    activation = staticmethod(F.relu)

    def __init__(self, channels: int, width: int, stride: int, shortcut: nn.Module) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(channels, width, 3, stride, 1, bias=False)
        self.norm1 = nn.BatchNorm2d(width)
        self.conv2 = nn.Conv2d(width, width, 3, 1, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(width)
        self.shortcut = nn.Identity() if channels == width and stride == 1 else shortcut

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm2(self.conv2(self.activation(self.norm1(self.conv1(x)))))
        return self.activation(y + self.shortcut(x))


class SmoothBasic(Basic):
    """`Basic` with SiLU in place of ReLU."""

    activation = staticmethod(F.silu)


class BottleneckBlock(nn.Module):
    """1 x 1, 3 x 3 and 1 x 1 convolutions beside a shortcut; gives four times ``width`` channels."""

    GROWTH = 4

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        out = self.GROWTH * width
        self.conv1 = nn.Conv2d(channels, width, 1, bias=False)
        self.norm1 = nn.BatchNorm2d(width)
        self.conv2 = nn.Conv2d(width, width, 3, stride, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(width)
        self.conv3 = nn.Conv2d(width, out, 1, bias=False)
        self.norm3 = nn.BatchNorm2d(out)
        self.shortcut = nn.Identity() if channels == out and stride == 1 else _project(channels, out, stride)

    def forward(self, x: Tensor) -> Tensor:
        y = F.relu(self.norm1(self.conv1(x)))
        y = F.relu(self.norm2(self.conv2(y)))
        return F.relu(self.norm3(self.conv3(y)) + self.shortcut(x))


class Wide(nn.Module):
    """The block of a Wide ResNet: two 3 x 3 convolutions, each after normalisation and ReLU.

    If the shape changes, the shortcut is a 1 x 1 convolution.
    """

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        self.norm1 = nn.BatchNorm2d(channels)
        self.conv1 = nn.Conv2d(channels, width, 3, stride, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(width)
        self.conv2 = nn.Conv2d(width, width, 3, 1, 1, bias=False)
        self.shortcut = nn.Conv2d(channels, width, 1, stride, bias=False) if channels != width else None

    def forward(self, x: Tensor) -> Tensor:
        y = F.relu(self.norm1(x))
        kept = x if self.shortcut is None else self.shortcut(y)
        return self.conv2(F.relu(self.norm2(self.conv1(y)))) + kept  # type: ignore[no-any-return]


class Padded(nn.Module):
    """The shortcut without parameters (He's option A): every ``stride``-th pixel, and zeros for the new channels.

    Half of the new channels go on either side.
    """

    def __init__(self, width: int, stride: int) -> None:
        super().__init__()
        self.width, self.stride = width, stride

    def forward(self, x: Tensor) -> Tensor:
        more = self.width - x.shape[1]
        kept = x if self.stride == 1 else x[:, :, :: self.stride, :: self.stride]
        return F.pad(kept, (0, 0, 0, 0, more // 2, more - more // 2))


class ChannelsLast(nn.Module):
    """Puts the channels of each pixel side by side in memory. Pooling on a CPU is several times faster then."""

    def forward(self, x: Tensor) -> Tensor:
        return torch.stack(x.unbind(1), -1).movedim(-1, 1)  # `vmap` does not support `torch.channels_last`


def _project(channels: int, width: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, width, 1, stride, bias=False), nn.BatchNorm2d(width))


def _unit(channels: int, width: int, kernel: int = 3, stride: int = 1) -> nn.Module:
    """A convolution of images with a margin of one pixel, its normalisation and ReLU."""
    return nn.Sequential(nn.Conv2d(channels, width, kernel, stride, 1, bias=False), nn.BatchNorm2d(width), nn.ReLU())


def _stages(
    channels: int, stages: list[tuple[int, int, int]], block: Callable[[int, int, int], nn.Module], growth: int = 1
) -> nn.Sequential:
    """Stages of (width, blocks, stride of the first); a block gives ``growth`` times its width channels."""
    blocks = []
    for width, count, stride in stages:
        for k in range(count):
            blocks.append(block(channels, width, stride if k == 0 else 1))
            channels = width * growth
    return nn.Sequential(*blocks)
