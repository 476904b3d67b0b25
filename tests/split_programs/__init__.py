"""Small training programs with loops of their own, each run plainly and as `heturun --split` runs it.

loops.py      one loop with many habits, which a seed draws
habits.py     programs with one habit each, and those that must be refused
running.py    runs programs in forked processes, and compares the results

    python -m tests.split_programs 0-199 habits
"""
