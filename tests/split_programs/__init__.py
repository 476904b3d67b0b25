"""Small training programs with loops of their own, each run plainly and as `heturun --split` runs it.

loops.py         one loop with many habits, which a seed draws
habit.py         the registry of the programs with one habit each, which are in:
habits.py        most of them, and those that must be refused
rechecked.py     those for the repeated comparison
side_effects.py  those with threads, forks, output, or backwards that change state
remedies.py      those that follow the advice of a refusal
two_models.py    those with a second, larger model; they run apart from the others
running.py       runs programs in forked processes, and compares the results

    python -m tests.split_programs 0-199 habits
    python -m tests.split_programs two_models
"""
