"""The coordinator's request-reply protocol, and its client."""
