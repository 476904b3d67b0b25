"""The command line of ChocoSGD's run.py, translated to heturun's training scripts; see examples/chocosgd/run.py.

flags.py           every ChocoSGD flag with its default
translate.py       flags -> heturun options, using architectures.py, lr_options.py and sync_options.py
hostfile.py        hostfile and --world -> cluster file and placement
log_format.py      heturun's metrics -> ChocoSGD's log lines, with message sizes from model_size.py
"""
