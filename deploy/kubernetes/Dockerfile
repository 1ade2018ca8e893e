# The image of the CSI driver: firn, and the tools with which it encrypts volumes and makes,
# mounts and grows file systems.
# Build it in the folder of a static firn, such as dist/ after `make images`:
#   docker build -t registry.example.com/firn-csi:1 -f deploy/kubernetes/Dockerfile dist
ARG BASE=debian:13-slim
FROM $BASE
RUN apt-get update \
	&& apt-get install -y --no-install-recommends cryptsetup-bin e2fsprogs kmod mount util-linux xfsprogs \
	&& rm -rf /var/lib/apt/lists/*
COPY firn /usr/local/bin/firn
ENTRYPOINT ["firn"]
