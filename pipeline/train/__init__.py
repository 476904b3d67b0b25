"""Training: the entry point (`run.py`), start-up (`startup.py`), the plan of a run (`plan.py`) and `loop/`."""
