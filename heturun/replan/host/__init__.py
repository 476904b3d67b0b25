"""The service that runs on every host of a job under --replan."""
