"""One rank's worker, the loops that drive it, and what interrupts them."""
