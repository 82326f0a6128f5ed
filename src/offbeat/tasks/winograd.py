"""A faster 3 x 3 convolution for images of 4 x 4 pixels, on which `resnet6` would spend half of its time."""

import torch
from torch import Tensor, nn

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
