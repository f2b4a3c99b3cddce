#!/usr/bin/env bash
# isolate.sh FOLDER ADDRESS HIERARCHY...: the first process of a node's new namespaces. All mounts are private to them.
set -euo pipefail
folder=$1 address=$2
shift 2
[ $$ = 1 ]

# The cgroup namespace shows only the node's own subtree of each hierarchy.
umount --recursive /sys/fs/cgroup
umount --lazy /sys
mount --types sysfs --read-only sysfs /sys
mount --types tmpfs --options mode=755 tmpfs /sys/fs/cgroup
for hierarchy in "$@"; do
    mkdir "/sys/fs/cgroup/${hierarchy#name=}"
    [[ $hierarchy == name=* ]] && options="none,$hierarchy" || options=$hierarchy
    mount --types cgroup --options "$options" cgroup "/sys/fs/cgroup/${hierarchy#name=}"
done

# Of the kernel's settings, only those of the new network namespace can be written.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount --options remount,bind,ro /proc/sys

mount --types tmpfs --options mode=755 tmpfs /run
for name in lib log tmp cache; do
    mkdir --parents "$folder/var/$name"
    mount --bind "$folder/var/$name" "/var/$name"
done
chmod 1777 /var/tmp

cover() {
    local file
    file=$(mktemp --tmpdir=/run)
    printf '%b\n' "$2" > "$file"
    chmod 644 "$file"
    mount --bind --read-only "$file" "$1"
}
# The kubelet insists on these values, and would otherwise set them for the whole machine.
cover /proc/sys/vm/overcommit_memory 1
cover /proc/sys/vm/panic_on_oom 0
cover /proc/sys/kernel/panic 10
cover /proc/sys/kernel/panic_on_oops 1
cover /proc/sys/kernel/keys/root_maxkeys 1000000
cover /proc/sys/kernel/keys/root_maxbytes 25000000
cover /etc/hosts "127.0.0.1 localhost\n$address node"
cover /etc/resolv.conf "nameserver $address"
mount --make-rshared /

# There is no default route, and no link to another namespace.
hostname node
ip link set lo up
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add "$address/24" dev cni0
ip link set cni0 up
ip route add 10.96.0.0/24 dev cni0
echo 1 > /proc/sys/net/ipv4/ip_forward
echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables

echo ready
# The end of this process ends all others. It comes when the caller closes the pipe or dies, or at the time limit.
read -r -t "$SECONDS_MAX" || true
