"""Seeded weeks of faults on a virtual clock, under --max-restarts and --replan.

    python -m bench.week                  1,000 weeks at the published rates, and at ten times those
    python -m bench.week --rates 100 --weeks 20

The job is the README's: partial reduce on 4 stages x 4 pipelines, on two hosts with 8 GPUs each. The launcher and the
coordinator run on w0, where a systemd unit gives the same command again once the host has booted and has its disks.

The decisions are heturun's own: the supervisor's state machine, the recovery policy, the policy and the planner of
--replan, a restart's check of the last checkpoint, the coordinator's work queue, and its rule for silent pipelines.
`jobs.py` stands in for the processes and for the launcher's event loop, and `events.py` draws the faults.
`bench/all_faults.py` runs real processes.
"""
