"""Local SGD's cifar.py on heturun: a small network on CIFAR-10, with one process per GPU or two on CPUs.

python cifar.py ~/datasets/cifar-10-batches-py -p 10 --epochs 5 --batch-size 256 --local-steps 4 --initial-steps 100
"""

import sys

from vision import main

if __name__ == "__main__":
    main(sys.argv[1:], script="cifar.py")
