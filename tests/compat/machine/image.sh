# Builds packaging/Dockerfile with podman on a test machine. Source this file after lib.sh.
#
#   "${image_packages[@]}"        Pass these to machine_setup.
#   image_setup NAME              Configures podman on a running machine, and copies the build context to /share/source.
#   image_build NAME              After image_setup: builds localhost/d3b:latest from the binaries in D3B_BUILT.
#   image_add_rust NAME           After image_setup: adds the Rust base image, for a build from source.
#
# To use the image elsewhere, export it: machine NAME podman save -o /share/d3b.tar d3b
#
# The machines cannot reach a registry, so both base images are substitutes:
#
#   debian    Plain Debian from mmdebstrap. Its only apt source is a directory with the packages that the builds install.
#   rust      The same plus gcc, the host's Rust toolchain, and the vendored crates from Cargo.lock.

image_packages=(podman crun netavark aardvark-dns nftables)
image_repository=$(realpath "$machine_source/../../..")
image_debian=docker.io/library/debian:trixie-slim
image_rust=docker.io/library/rust:1.100-slim-trixie

image_setup() {
  local root
  root=$(machine_path "$1")
  cat >"$root/etc/containers/storage.conf" <<END
[storage]
driver = "overlay"
graphroot = "/var/lib/disk/containers"
runroot = "/run/containers/storage"
END
  # A machine may have no cgroup controllers, and cannot exceed the host's resource limits.
  cat >"$root/etc/containers/containers.conf" <<END
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
compose_warning_logs = false
END
  mkdir -p "$MACHINE_DIR/share/source"
  git -C "$image_repository" ls-files -z --cached --others --exclude-standard |
    tar -C "$image_repository" --null --ignore-failed-read -cT - | tar -C "$MACHINE_DIR/share/source" -x
  image_import_debian "$1" "$image_debian" ca-certificates curl passwd
}

image_build() {
  install -D -t "$MACHINE_DIR/share/binaries" "$D3B_BUILT"/{d3bd,d3bctl,libd3b_sqlite3.so} &&
    machine "$1" podman build --quiet --format docker --build-context binaries=/share/binaries \
      -f /share/source/packaging/Dockerfile -t d3b /share/source >/dev/null
}

image_add_rust() {
  local context=$MACHINE_DIR/share/rust
  image_import_debian "$1" localhost/debian-for-rust gcc libc6-dev || return
  mkdir -p "$context/local"
  (cd "$(rustc --print sysroot)" &&
    cp -a --parents bin/{cargo,rustc} lib/*.so* "lib/rustlib/$(rustc --print host-tuple)" "$context/local") || return
  cargo vendor --quiet --locked --manifest-path "$image_repository/Cargo.toml" "$context/local/vendor" >/dev/null || return
  install -D /dev/stdin "$context/local/cargo/config.toml" <<END
source.crates-io.replace-with = "vendor"
source.vendor.directory = "/usr/local/vendor"
END
  cat >"$context/Dockerfile" <<END
FROM localhost/debian-for-rust
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends gcc libc6-dev
COPY local /usr/local
ENV CARGO_HOME=/usr/local/cargo
END
  machine "$1" podman build --quiet --layers=false -t "$image_rust" /share/rust >/dev/null && rm -r "$context"
}

# Internals.

image_import_debian() { # image_import_debian NAME IMAGE PACKAGE...
  local tarball
  tarball=$(machine_cached "image-$(IFS=+ && echo "${*:3}").tar" image_build_debian "${*:3}") &&
    machine "$1" podman import --quiet --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' - "$2" <"$tarball" >/dev/null
}

image_build_debian() { # image_build_debian PACKAGES TARBALL
  local root=$2.root base package
  base=$(machine_base_tarball) || return
  rm -rf "$root"
  mkdir -p "$root/srv/packages/partial"
  tar -C "$root" -xf "$base" || return
  cp /etc/hosts /etc/resolv.conf "$root/etc/"
  TMPDIR=/tmp chroot "$root" sh -c "apt-get update &&
    apt-get install -y --download-only --no-install-recommends -o Dir::Cache::archives=/srv/packages $1" || return
  for package in "$root"/srv/packages/*.deb; do
    # An epoch is percent-encoded in the file name, which apt would decode.
    [[ $package != *%* ]] || mv "$package" "${package//%/}"
    package=${package//%/}
    dpkg-deb --field "$package"
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "${package##*/}" "$(stat -c %s "$package")" "$(sha256sum <"$package")"
  done >"$root/srv/packages/Packages"
  echo 'deb [trusted=yes] file:/srv/packages ./' >"$root/etc/apt/sources.list"
  rm -f "$root"/etc/{hosts,resolv.conf} "$root"/var/cache/apt/*.bin
  machine_build_tarball "$root" "$2" && rm -rf "$root"
}
