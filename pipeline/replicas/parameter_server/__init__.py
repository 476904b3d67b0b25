"""The parameter-server process, and how workers find, monitor and restore servers."""
