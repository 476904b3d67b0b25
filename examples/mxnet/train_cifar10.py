"""MXNet's train_cifar10.py on heturun: train_imagenet.py with a ResNet-110 for 28 x 28 images.

python3 examples/mxnet/train_cifar10.py --data-train cifar10_train.rec --data-val cifar10_val.rec --gpus 0
"""

import sys

from train_imagenet import main

if __name__ == "__main__":
    main(sys.argv[1:], script="train_cifar10.py")
