"""Learning-rate schedules, warm-up and scaling."""
