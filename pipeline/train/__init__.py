"""Training: the entry point (`run.py`), the plan of a run (`plan.py`) and the loop (`trainer.py`)."""
