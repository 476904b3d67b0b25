"""The CIFAR zoo's cifar_horovod.py on heturun: the same as cifar.py, for starting with horovodrun or mpirun.

./horovodrun -np 4 -H localhost:4 python3 cifar_horovod.py -a alexnet --epochs 164 --schedule 81 122 -d cifar100
"""

import sys

from cifar import main

if __name__ == "__main__":
    main(sys.argv[1:], script="cifar_horovod.py")
