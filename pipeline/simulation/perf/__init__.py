"""The performance model of `heturun simulate`: simulated jobs whose computation and messages have measured costs."""
