"""The command lines of Distributed SGD for Computer Vision, a local SGD code base; see examples/local_sgd/.

launch.py      which processes a command starts, and their rendezvous address
translate.py   every flag of its cifar.py and imagenet.py, in both spellings; flags -> `Settings`
log_format.py  training events -> its log lines
"""
