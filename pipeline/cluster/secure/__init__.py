"""Connections that are authenticated with the job's key and encrypted, and the authenticated store."""
