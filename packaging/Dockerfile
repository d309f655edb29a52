# Builds the image on a machine without Go. Run this in the root of the repository:
#
#   docker build --file packaging/Dockerfile --tag localhost/forebay .
#
# The files are those of `make image`, and a test compares the settings with that image's.

FROM golang:1.26 AS build
WORKDIR /src
COPY . .
RUN make image && mkdir /rootfs && \
    tar -xOf dist/forebay-image.tar --wildcards '*.tar.gz' | tar -xzp -C /rootfs

FROM scratch
COPY --from=build /rootfs /
ENV PATH=/ FOREBAY_DATA_DIR=/data ZONEINFO=/zoneinfo.zip FOREBAY_CONFIG=/etc/forebay/forebay.yaml
USER 65532:65532
WORKDIR /data
VOLUME /data
EXPOSE 8080/tcp 9090/tcp
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s CMD ["/forebay", "status"]
ENTRYPOINT ["/forebay"]
CMD ["serve"]
