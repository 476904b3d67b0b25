"""The search of `heturun plan`: the fastest layout, partition, schedule and synchroniser for heterogeneous devices."""
