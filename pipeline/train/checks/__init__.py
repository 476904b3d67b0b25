"""What start-up checks before the first step."""
