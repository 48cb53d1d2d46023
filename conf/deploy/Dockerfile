# Image for masters and agents: scripts/binary && docker build -t pistage -f conf/deploy/Dockerfile .
FROM debian:12-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates git git-lfs && rm -rf /var/lib/apt/lists/*
COPY dist/pistage /usr/local/bin/pistage
# Unpack at build time, as root, so that any user can run Pistage on a read-only file system.
ENV PISTAGE_UNPACK_DIR=/opt/pistage LANG=C.UTF-8
RUN install -d /opt/pistage && pistage version \
 && useradd --system --uid 999 pistage && install -d -o pistage -g pistage /var/lib/pistage
ENTRYPOINT ["pistage"]
