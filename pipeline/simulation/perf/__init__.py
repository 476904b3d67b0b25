"""The performance model of `heturun simulate`: simulated jobs whose computation and messages have measured costs.

Messages that decide nothing are skipped, so that it scales to thousands of workers.
"""
