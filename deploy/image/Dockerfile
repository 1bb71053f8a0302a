# Builds weave's image for amd64 and arm64 with the scripts of `make release`: docs/reference/kubernetes.md has the options.
# Every command runs in the builder's own architecture, so the build needs no emulator.
FROM --platform=$BUILDPLATFORM rust:1.95-bookworm AS build
ARG TARGETARCH
WORKDIR /weave

COPY deploy/image/toolchain.sh deploy/release/packages.sh /scripts/
RUN /scripts/toolchain.sh "$TARGETARCH" /machine && /scripts/packages.sh /packages "$(cat /machine)"

COPY . .
# Cargo compares the times of files. Without `touch`, it would keep the cached binaries of another checkout that is newer.
RUN --mount=type=cache,id=weave-target,target=/weave/target,sharing=locked \
    find . -path ./target -prune -o -type f -exec touch {} + \
    && cargo fetch --locked \
    && mkdir /binaries \
    && deploy/release/licences.sh > /binaries/LICENSES.txt \
    && deploy/release/binaries.sh "$(cat /machine)" /binaries \
    && deploy/image/root.sh /binaries /image "$(cat /machine)" /packages

FROM scratch
COPY --from=build /image/ /
ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin
ENTRYPOINT ["/usr/bin/weave"]
