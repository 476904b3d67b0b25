"""Train a U-Net, whose skip connections cross the stages, to denoise synthetic images.
heturun -w 4 python3 examples/train_unet.py --placement 2x2
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import heturun


def block(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.GroupNorm(4, outputs), nn.SiLU())


class UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down1 = block(1, 16)
        self.down2 = block(16, 32)
        self.middle = block(32, 32)
        self.up2 = block(64, 16)
        self.up1 = block(32, 16)
        self.head = nn.Conv2d(16, 1, 1)

    def forward(self, x: Tensor) -> Tensor:
        fine = self.down1(x)
        coarse = self.down2(F.max_pool2d(fine, 2))
        x = self.middle(F.max_pool2d(coarse, 2))
        x = self.up2(torch.cat([F.interpolate(x, scale_factor=2.0), coarse], 1))
        return torch.tanh(self.head(self.up1(torch.cat([F.interpolate(x, scale_factor=2.0), fine], 1))))


if __name__ == "__main__":
    torch.manual_seed(0)  # all ranks need the same data
    clean = F.interpolate(torch.rand(576, 1, 4, 4) * 2 - 1, size=32, mode="bilinear")
    pairs = list(zip(clean + 0.5 * torch.randn_like(clean), clean, strict=True))
    result = heturun.fit(UNet(), pairs[64:], val=pairs[:64], loss=lambda net, b: F.mse_loss(net(b[0]), b[1]), epochs=3)
    result.export("unet.safetensors")  # UNet().load_state_dict(safetensors.torch.load_file("unet.safetensors"))
