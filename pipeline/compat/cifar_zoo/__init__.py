"""The command lines of the CIFAR zoo (torch_dist_lab, with bearpaw's models); see examples/cifar_zoo/.

translate.py       every flag of the zoo, and the recipes of its README; flags -> `Settings`
log_format.py      training events -> the zoo's log lines and log.txt
checkpoint_dir.py  the directory named by -c: checkpoints, the best checkpoint, log.txt
hosts.py           horovodrun's -np and -H -> a host per process
"""
