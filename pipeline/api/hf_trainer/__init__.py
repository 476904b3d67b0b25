"""`heturun.Trainer`: the Trainer of transformers, whose steps run in a `heturun.Pipeline`."""
