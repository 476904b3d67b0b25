"""Local SGD's imagenet.py on heturun: any torchvision network on an ImageNet-style directory.

    python imagenet.py ~/datasets/imagenet -a resnet18 --multiprocessing-distributed --local-sgd --local-steps 4

Without --local-sgd, the processes all-reduce their gradients at every step.
"""

import sys

from vision import main

if __name__ == "__main__":
    main(sys.argv[1:], script="imagenet.py")
