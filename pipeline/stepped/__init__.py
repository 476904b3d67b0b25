"""A job whose loop is the caller's: `heturun.Pipeline` and `heturun.Trainer` both drive a `job.SteppedJob`."""
