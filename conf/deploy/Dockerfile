# Pistage as an image, for masters and agents: docker build -t pistage -f conf/deploy/Dockerfile .
FROM python:3.12-slim
RUN apt-get update && apt-get install -y --no-install-recommends git git-lfs && rm -rf /var/lib/apt/lists/*
COPY . /source
RUN pip install --no-cache-dir '/source[archive,zstd]' && rm -rf /source \
 && useradd --system --uid 999 pistage && install -d -o pistage -g pistage /var/lib/pistage
ENTRYPOINT ["pistage"]
