"""The coordinator of elastic jobs (membership, groups, batch assignment) and its client."""
