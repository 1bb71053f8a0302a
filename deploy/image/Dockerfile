# Builds weave's image from a registry's base image, for amd64 and arm64. `make release` builds the same offline.
#   docker buildx build -f deploy/image/Dockerfile --platform linux/amd64,linux/arm64 -t REGISTRY/weave-net:0.5.0 .
FROM rust:1-bookworm AS binaries
RUN apt-get update && apt-get install -y --no-install-recommends cmake iptables && rm -rf /var/lib/apt/lists/*
WORKDIR /weave
COPY . .
# The CNI plugin runs on the host, which may have another C library. So it is linked statically.
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && cargo build --locked --release -p weave-agent \
    && RUSTFLAGS="-C target-feature=+crt-static" cargo build --locked --release -p weave-cni --target "$target" \
    && mkdir /binaries && cp target/release/weave "target/$target/release/weave-net" /binaries/ \
    && deploy/image/root.sh /binaries /root-of-image

FROM scratch
COPY --from=binaries /root-of-image/ /
ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin
ENTRYPOINT ["/usr/bin/weave"]
