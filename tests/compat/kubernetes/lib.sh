# A single-node Kubernetes cluster on a test machine. Source this file from a bash script.
#
#   kubernetes_install PACKAGE...         Prints a directory with these conda-forge packages. Requires micromamba.
#   kubernetes_start                      Boots the machine `node` and starts Kubernetes on it. Requires root.
#   kubernetes_load_image                 Builds the d3b image from the binaries in D3B_BUILT and loads it into the node.

kubernetes_source=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
. "$kubernetes_source/../machine/lib.sh"
. "$kubernetes_source/../machine/image.sh"

kubernetes_helm=kubernetes-helm=4.2.0
kubernetes_packages=(kubernetes-{server,node,client}=1.34.3 etcd=3.4.16 coredns=1.8.4 minio-server=2025.01.20.14.49.07)

kubernetes_install() { machine_cached "conda-$(sha256sum <<<"$*" | cut -c 1-12)" kubernetes_create_prefix "$*"; }

kubernetes_create_prefix() { micromamba create --quiet --yes --channel conda-forge --prefix "$2" $1; }

kubernetes_start() {
  local programs
  programs=$(kubernetes_install "$kubernetes_helm" "${kubernetes_packages[@]}")
  machine_setup "${image_packages[@]}" containerd runc containernetworking-plugins iptables conntrack catatonit openssl jq python3
  machine_create node 1
  machine_mount node "$programs/bin" /usr/local/bin
  machine_mount node "$kubernetes_source/../../.." /source
  machine_boot node
  image_setup node
  machine node /source/tests/compat/kubernetes/node
}

kubernetes_load_image() {
  image_build node
  machine node sh -ec 'podman tag d3b docker.io/library/d3b:$0; podman save --quiet docker.io/library/d3b:$0 |
    ctr --namespace k8s.io images import - >/dev/null' "$("$D3B_BUILT/d3bd" --version | cut -d ' ' -f 2)"
}
