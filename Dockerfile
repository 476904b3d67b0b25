# The image that the manifest of `heturun --print k8s` names: docker build -t heturun:latest .
FROM python:3.14-slim
# --compile needs a C++ compiler.
RUN apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*
# GKE mounts NVIDIA's driver and nvidia-smi here.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin
WORKDIR /heturun
COPY pyproject.toml README.md *.py ./
COPY config config
COPY examples examples
COPY heturun heturun
COPY pipeline pipeline
RUN pip install --no-cache-dir .
COPY datasets datasets
