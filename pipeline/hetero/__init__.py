"""Simulated heterogeneity in real runs: stragglers, slow links and preemption (--hetero), and emulated devices."""
