"""What `fit`, `Pipeline` and Trainer share: options, joining the job, the cut of the user's model, and the result."""
