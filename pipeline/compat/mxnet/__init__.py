"""The command lines of MXNet's image classification examples; see examples/mxnet/.

flags.py             every flag, with each script's defaults
translate.py         flags -> `Settings`
augmentation.py      flags -> image augmentation
log_format.py        training events -> MXNet's log lines
monitor.py           --monitor: RMS of layer outputs and weights
params_files.py      PREFIX-0001.params and PREFIX-symbol.json
hostfile.py          launch.py: hostfile -> cluster file
batch_schedulers.py  launch.py: job scripts for PBS, SGE, Slurm and YARN
bandwidth.py         measure.py: how fast a kvstore sums gradients
"""
