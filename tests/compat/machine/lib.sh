# Test machines: Debian's systemd as PID 1 in new PID, mount, network, IPC, UTS and cgroup namespaces.
# Source this file from a bash script that runs as root. Requires mmdebstrap, iproute2, util-linux and Linux 5.14.
#
#   machine_setup [PACKAGE...]    Call once, first. Builds or reuses a root with systemd and these Debian packages.
#                                 With --download-only among them, they are only put in apt's cache.
#                                 Sets an EXIT trap that calls machine_cleanup; a script's own trap must call it too.
#   machine_create NAME NUMBER    Defines NAME.example at 10.0.0.NUMBER, on a bridge with no route to the outside.
#   machine_boot NAME...          Boots the machines concurrently and waits until systemd has finished starting up.
#   machine NAME COMMAND...       Runs a command as root, with the caller's stdin and a clean environment.
#   machine_path NAME             Prints the host path of a running machine's root directory.
#   machine_shutdown NAME         Shuts down cleanly. Files are kept for the next machine_boot.
#   machine_reboot NAME           Shuts down cleanly and boots.
#   machine_cut_power NAME        Kills every process at once. Unlike in a real power cut, unsynced writes survive.
#   machine_mount NAME HOST_DIR DIR   Mounts a host directory read-only, from the next boot on.
#   machine_base_tarball          Prints the path of a plain Debian root, for use as a container base image.
#   machine_wait COMMAND...       Retries a command on the host until it succeeds, for up to two minutes.
#   machine_cleanup               Kills all machines and deletes $MACHINE_DIR.
#
#   $MACHINE_DIR                  A temporary directory, which the script may also use.
#   $MACHINE_DIR/share            /share on every machine. /share/bin is in the PATH of `machine`.
#   $MACHINE_DIR/hosts            /etc/hosts on every machine. Edit it in place, because it is a bind mount.
#   /var/lib/disk                 On each machine, a directory outside the overlay, for software that mounts overlays.
#   D3B_MACHINE_CACHE             Where roots are cached. Default: machine/ in Cargo's target directory.
#
# The host is left unchanged: each root is an overlay, and /sys and /proc/sys (except net) are read-only.

machine_source=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
machine_suite=trixie
machine_cache=$(realpath -m "${D3B_MACHINE_CACHE:-${CARGO_TARGET_DIR:-$machine_source/../../../target}/machine}")

# Cached roots. Each is a stack of overlay layers: plain Debian, systemd, and the script's packages.

machine_cached() { # machine_cached NAME COMMAND...: prints the entry's path; if it is missing, `COMMAND... PATH` builds it
  local entry=$machine_cache/$machine_suite-$1
  shift
  mkdir -p "$machine_cache"
  (
    flock 9
    [ ! -e "$entry" ] || exit 0
    echo "building $entry" >&2
    umask 022
    rm -rf "$entry.new"
    "$@" "$entry.new" </dev/null >"$entry.log" 2>&1 || { tail -n 20 "$entry.log" >&2 && exit 1; }
    mv "$entry.new" "$entry"
  ) 9>"$entry.lock" && echo "$entry"
}

machine_build_base() {
  # The package lists are kept for the next layers.
  unshare --mount mmdebstrap --mode=root --variant=apt --format=directory --skip=cleanup/apt/lists \
    --dpkgopt=force-unsafe-io --aptopt='Acquire::Languages "none"' "$machine_suite" "$1"
}

machine_build_tarball() { tar -C "$1" --exclude='./var/lib/apt/lists/*' --exclude=./usr/share/{doc,locale,man}/'*' -cf "$2" .; }

machine_base_tarball() {
  local base
  base=$(machine_cached base machine_build_base) && machine_cached base.tar machine_build_tarball "$base"
}

machine_add_layer() { # machine_add_layer PACKAGE...
  local packages layer
  packages=$(printf '%s\n' "$@" | LC_ALL=C sort -u | xargs)
  layer=$(machine_cached "$(sha256sum <<<"${machine_layers//"$machine_cache"/} $packages" | cut -c 1-12)" \
    unshare --mount --pid --fork "$machine_source/build-layer" "$machine_layers" "$packages") || return
  machine_layers=$layer:$machine_layers
}

# Machines.

machine_setup() {
  machine_layers=$(machine_cached base machine_build_base) || return
  machine_add_layer systemd dbus ca-certificates curl iproute2 procps sudo || return
  if [ $# != 0 ]; then machine_add_layer "$@" || return; fi

  MACHINE_DIR=$(mktemp -d)
  machine_cgroup=$(findmnt -nf -t cgroup2 -o TARGET)/d3b-machines-${MACHINE_DIR##*.}
  trap machine_cleanup EXIT
  mkdir -m 755 "$machine_cgroup" "$MACHINE_DIR"/{machines,share,share/bin} || return
  install -m 644 /dev/stdin "$MACHINE_DIR/hosts" <<<$'127.0.0.1 localhost\n::1 localhost'

  # This process owns the bridge's network namespace. It also kills the machines if the script dies without cleaning up.
  setsid unshare --net sh -c 'ip link add bridge up type bridge && ip address add 10.0.0.254/24 dev bridge && touch "$1/bridge"
    tail --pid "$2" -f /dev/null; echo 1 >"$3/cgroup.kill"' - "$MACHINE_DIR" $$ "$machine_cgroup" </dev/null &>/dev/null &
  machine_bridge=$!
  disown
  machine_wait test -e "$MACHINE_DIR/bridge"
}

machine_cleanup() {
  machine_remove_cgroup "$machine_cgroup"
  kill -- "-$machine_bridge" 2>/dev/null || true
  rm -rf "$MACHINE_DIR"
}

machine_create() {
  mkdir -m 755 "$MACHINE_DIR/machines/$1"{,/upper,/root,/disk}
  echo "$2" >"$MACHINE_DIR/machines/$1/number"
  : >"$MACHINE_DIR/machines/$1/mounts"
  echo "10.0.0.$2 $1.example $1" >>"$MACHINE_DIR/hosts"
}

machine_mount() { printf '%s\t%s\n' "$(realpath "$2")" "$3" >>"$MACHINE_DIR/machines/$1/mounts"; }

machine_boot() {
  local name
  for name; do
    mkdir "$machine_cgroup/$name" || return
    rm -f "$MACHINE_DIR/machines/$name/pid"
    (
      echo "$BASHPID" >"$machine_cgroup/$name/cgroup.procs" &&
        exec setsid --fork unshare --fork --pid --mount --net --ipc --uts --cgroup \
          "$machine_source/init" "$MACHINE_DIR" "$name" "$machine_layers" "/proc/$machine_bridge/ns/net"
    ) </dev/null &>"$MACHINE_DIR/machines/$name/log"
  done
  for name; do
    machine_wait machine_is_up "$name" || { cat "$MACHINE_DIR/machines/$name/log" >&2 && return 1; }
  done
}

machine() {
  local name=$1
  shift
  (
    # Join the cgroup, so that a power cut kills this command too.
    echo "$BASHPID" >"$machine_cgroup/$name/init.scope/cgroup.procs" &&
      exec nsenter --target "$(<"$MACHINE_DIR/machines/$name/pid")" --mount --pid --net --ipc --uts --cgroup --root --wd \
        /usr/bin/env -i HOME=/root LANG=C.UTF-8 SYSTEMD_PAGER= PATH=/usr/local/bin:/usr/sbin:/usr/bin:/share/bin "$@"
  )
}

machine_path() { echo "/proc/$(<"$MACHINE_DIR/machines/$1/pid")/root"; }

machine_shutdown() {
  # The shutdown may kill systemctl before it exits.
  machine "$1" systemctl poweroff --no-block || true
  machine_wait grep -qx 'populated 0' "$machine_cgroup/$1/cgroup.events" && machine_cut_power "$1"
}

machine_reboot() { machine_shutdown "$1" && machine_boot "$1"; }

machine_cut_power() { machine_remove_cgroup "$machine_cgroup/$1"; }

# Internals.

machine_is_up() { [[ $(machine "$1" timeout 120 systemctl is-system-running --wait 2>/dev/null) =~ ^(running|degraded)$ ]] 2>/dev/null; }

machine_remove_cgroup() {
  [ -d "$1" ] || return 0
  echo 1 >"$1/cgroup.kill"
  machine_wait grep -qx 'populated 0' "$1/cgroup.events" && find "$1" -depth -type d -delete
}

machine_wait() {
  local deadline=$((SECONDS + 120))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || { echo "timed out: $*" >&2 && return 1; }
    sleep 0.2
  done
}
