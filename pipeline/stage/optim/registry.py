"""The values of `--optimizer` and their descriptions; `factory.make_optimizer` builds them."""

OPTIMIZERS: dict[str, str] = {
    "sgd": "SGD with momentum, or with Nesterov momentum under `--nesterov` (Sutskever et al., 2013)",
    "adamw": "Adam with decoupled weight decay (Loshchilov and Hutter, 2019); eps defaults to 1e-7, as in SDPipe",
    "lars": "LARS (You et al., 2017): SGD with a layer-wise trust ratio, for large batches",
    "lamb": "LAMB (You et al., 2020): Adam with a layer-wise trust ratio, for large batches; eps defaults to 1e-6",
    "lbsgd": "MXNet's large-batch SGD: a learning-rate warm-up (Goyal et al., 2017), or layer-wise rates (You et al., "
    "2017) under `--warmup-strategy lars`",
    "adam": "Adam (Kingma and Ba, 2015), with weight decay added to the gradient; eps defaults to 1e-8",
    "rmsprop": "RMSprop (Tieleman and Hinton, 2012) with a smoothing constant of 0.9",
    "adagrad": "Adagrad (Duchi et al., 2011), as in MXNet",
    "signum": "Signum (Bernstein et al., 2018): steps by the sign of the momentum, as in MXNet",
    "muon": "Muon (Jordan et al., 2024) for hidden weight matrices, and `adamw` for all other parameters",
}
