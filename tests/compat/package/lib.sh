# Shared by the scripts in this directory, which source it from the repository root.
. tests/compat/machine/lib.sh

build_packages() { # puts /share/d3b_0.1.0_amd64.deb and a later version on the machines, named as in the guides
  local built=${D3B_BUILT:-${CARGO_TARGET_DIR:-target}/debug} version package
  for version in 0.1.0 0.2.0; do
    package=$(D3B_BUILT=$built D3B_VERSION=$version CARGO_TARGET_DIR=$MACHINE_DIR DPKG_DEB_COMPRESSOR_TYPE=none packaging/deb)
    install -m 644 "$package" "$MACHINE_DIR/share/d3b_${version}_amd64.deb"
  done
}

override_unit() { # override_unit MACHINE NAME: installs stdin as a drop-in for d3bd.service
  machine "$1" install -Dm 644 /dev/stdin "/etc/systemd/system/d3bd.service.d/$2.conf"
}

# The unit makes a denied system call fail with EPERM, which d3bd might ignore. The tests make it fatal instead.
kill_on_denied_system_call() { override_unit "$1" seccomp <<<$'[Service]\nSystemCallErrorNumber=kill'; }

no_system_call_was_denied() {
  local log
  log=$(machine "$1" journalctl -u d3bd)
  ! grep 'status=31/SYS' <<<"$log"
}

corrupt_log() {
  machine "$1" sh -c 'rm -f /var/lib/d3b/log.sqlite3-*; dd if=/dev/zero of=/var/lib/d3b/log.sqlite3 bs=4096 count=1 conv=notrunc status=none'
}
