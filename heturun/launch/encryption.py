"""The launcher's check for --require-encryption. The workers repeat the check with facts that only they know."""

from heturun.launch import hosts
from heturun.launch.backends.slurm import allocated_node
from heturun.launch.process_plan import ProcessPlan
from pipeline.cluster.tunnel import TUNNEL_VARIABLE, check_tunnels
from pipeline.core.extra_arguments import REQUIRE_ENCRYPTION, is_switched_on
from pipeline.errors import UserError


def check_encryption(plan: ProcessPlan, *, relay: bool = False) -> None:
    """Raise `UserError` if the launcher or the command requires encryption, but tensors or the key would lack it."""
    if relay:  # the relay encrypts all traffic that leaves a host
        return
    if not plan.options.requires_encryption and not is_switched_on(plan.env, REQUIRE_ENCRYPTION):
        return
    is_elastic = plan.training_script is not None and plan.default_min_replicas is not None
    if not is_elastic or plan.placement is not None:  # otherwise only the workers know the pipelines
        for world in plan.worlds():
            tunnels = [bool({**plan.env, **process.env}.get(TUNNEL_VARIABLE)) for process in world]
            check_tunnels("the tensors of MPI, Gloo or NCCL", [process.host for process in world], tunnels)
    for node in plan.all_nodes:
        if allocated_node(plan, node.host) is not None and not hosts.is_here(node.host, node.address):
            raise UserError(
                f"--require-encryption: srun would send the job's key to {node.host} unencrypted; pass --launcher ssh"
            )
