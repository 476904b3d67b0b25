"""Module paths and names of earlier releases.

modules.py    moved modules                                 served by hook.py
names.py      renamed functions, classes and constants      served by hook.py
arguments.py  renamed keywords and fields                   served by hook.py
members.py    renamed members that users may override       served by renamed.py
"""
