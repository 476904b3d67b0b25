# The image that the manifest of `heturun --print k8s` names: docker build -t heturun:latest .
FROM python:3.11-slim
WORKDIR /heturun
COPY pyproject.toml README.md *.py ./
COPY config config
COPY heturun heturun
COPY pipeline pipeline
RUN pip install --no-cache-dir .
COPY datasets datasets
COPY examples examples
