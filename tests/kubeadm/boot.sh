# shellcheck shell=bash
# boot.sh ROOT VARIABLE=VALUE...: assembles the root directory of a node in new namespaces, and starts its first process.
set -euo pipefail
. tests/kubeadm/cgroups.sh
root=$1

share() { mount --mkdir --bind -o ro "$1" "$root$2"; }

mkdir -p "$root"/{dev/shm,etc/cni/net.d,old,root,run,tmp,var/{lib,log}}
mount --bind "$root" "$root"
share /usr /usr
share /etc/alternatives /etc/alternatives
share "$PROGRAMS" /opt/castd
share "$KUBERNETES" /opt/kubernetes
share target/reference/containerd/usr/bin /opt/containerd
share target/reference/runc/usr/sbin /opt/runc
cp -r tests/kubeadm/node "$root/opt"
ln -s usr/{bin,sbin,lib,lib64} "$root"
ln -s /run "$root/var/run"
# kubelet creates its plugin directory there.
mount -t tmpfs tmpfs "$root/usr/libexec"

hostname "${root##*/}"
cp --parents /etc/{passwd,group,os-release,ssl/openssl.cnf} "$root"
systemd-id128 new >"$root/etc/machine-id"
echo "127.0.0.1 localhost ${root##*/}" >"$root/etc/hosts"
touch "$root/etc/resolv.conf"
# A node is ready only with a network configuration. No plugin is installed, so pods need `hostNetwork`.
echo '{"cniVersion": "0.3.1", "name": "none", "type": "loopback"}' >"$root/etc/cni/net.d/none.conf"

cp -a /dev/{null,zero,random,urandom} "$root/dev"
ln -s null "$root/dev/kmsg"
ln -s /proc/self/fd "$root/dev/fd"
ln -s fd/0 "$root/dev/stdin"
mount --mkdir -t sysfs -o ro sysfs "$root/sys"
mount_cgroups "$root/sys/fs/cgroup"
mount --mkdir -t proc proc "$root/proc"
share "$root/proc/sys" /proc/sys
# kubelet insists on these values. It reads them from plain files, so the machine keeps its own.
for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1}; do
    file=$(mktemp -p "$root/run")
    echo "${setting#*=}" >"$file"
    mount --bind -o ro "$file" "$root/proc/sys/${setting%=*}"
done

cd "$root"
pivot_root . old
umount --lazy /old
mount --make-rshared /
exec env -i "${@:2}" /opt/node/init
