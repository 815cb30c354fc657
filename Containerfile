# One site's node (docs/how-to/node.md).
#
#   podman build -t p2pftl .
#   podman run --rm -it --userns=keep-id --shm-size=1g -p 8443:8443 \
#       -v "$PWD":/node -v /data/ct:/data/ct:ro p2pftl run lung.federation
#
# Run `site init` in the same way, so that site.yaml has the container's paths.
#
# The extra `pacs` includes the JPEG decoder pylibjpeg-libjpeg, which is under GPL-3.0. Its terms
# apply if you distribute the image.
FROM python:3.11-slim

COPY pyproject.toml setup.py constraints.txt README.md LICENSE /src/
COPY p2pftl /src/p2pftl
COPY scenarios /src/scenarios
COPY topologies /src/topologies
RUN pip install --no-cache-dir --constraint /src/constraints.txt '/src[hospital]' \
    && rm -r /src \
    && useradd --uid 1000 node

USER node
# The site folder, the cards and the federation file lie here.
WORKDIR /node
ENV HOME=/node
# The copy of the privacy ledger: keep /node/state when you restore /node/site from a backup.
ENV XDG_STATE_HOME=/node/state
ENTRYPOINT ["p2pftl"]
