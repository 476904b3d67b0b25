"""Reading users' files with clear errors and limits, and writing files and terminal output safely."""
