"""Process-level cluster runtime: rank discovery, rendezvous, the launcher's control channel and host resources."""
