"""The discrete-event simulator: a virtual clock, and virtual networks, workers and servers."""
