"""The launcher's part of `heturun doctor --train`; the workers' part is `pipeline.selfcheck`.

devices.py   which devices take part, and what cannot be tried on them
launch.py    starts the workers, and restarts them after a scenario has ended them
report.py    turns their output into the lines of the report
"""
