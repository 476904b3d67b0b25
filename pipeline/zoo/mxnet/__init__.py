"""The networks of MXNet's image-classification example, with the same shapes; `examples/mxnet/` trains them.

alexnet_vgg.py    alexnet, vgg, lenet, mlp
inception.py      googlenet, inception-v3
mobilenet.py      mobilenet, mobilenetv2
resnet.py         resnet (pre-activation)
resnet_v1.py      resnet-v1, resnext
initializers.py   the values of --initializer
params.py         .params files and MXNet's parameter names
"""
