"""Synchronisation between the replicas of a stage: gradient reduction, weight mixing and elastic membership.

The replicas of a host share memory, and the failure model decides who may write to it. A static job ends if any member
fails, so its all-reduce sums in place, in the other replicas' buckets (`host_reduce/`). In an elastic job a process
writes only its own segments and shares no lock, and a reader checks after the read that the writer's round and
generation are unchanged (`shm/`). So a process that is killed or frozen corrupts no other process, and is waited for
only until it is declared lost.
"""
