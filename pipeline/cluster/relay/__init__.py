"""How agents and workers reach other hosts under --relay. `heturun.replan.relay` carries their connections."""
