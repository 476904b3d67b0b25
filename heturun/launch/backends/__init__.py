"""Launch backends: local processes, ssh, mpirun and Kubernetes manifests."""
