"""Small training programs with loops of their own, each run plainly and as `heturun --split` runs it.

loops.py      one loop with many habits, which a seed draws
habits.py     programs with one habit each, and those that must be refused
two_models.py programs with a second, larger model; they run apart from the others
habit.py      the registry of both
running.py    runs programs in forked processes, and compares the results

    python -m tests.split_programs 0-199 habits
    python -m tests.split_programs two_models
"""
