"""What a rank saves and restores, and when. The formats are in `pipeline.checkpointing`."""
