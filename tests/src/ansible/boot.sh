# Boots systemd in a private, writable overlay of a Debian root directory. The script runs as PID 1 of new
# namespaces.
#
# Arguments: NAME NAMESPACES DEBIAN DISK [SOURCE TARGET]...
# NAMESPACES lists the network namespaces of the host's containers.
# DISK is an empty directory. Each SOURCE is a directory that the host sees at TARGET, read-only.
set -eu
name=$1 namespaces=$2 debian=$3 disk=$4
shift 4

echo "$name" > /proc/sys/kernel/hostname
# The temporary directory's file system may not work as an overlayfs upper layer.
mount -t tmpfs -o mode=755 tmpfs "$disk"
cd "$disk"
mkdir root written work
mount -t overlay -o "lowerdir=$debian,upperdir=$disk/written,workdir=$disk/work" overlay root
cd root
echo "$name" > etc/hostname
printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$name" > etc/hosts
rm -f etc/resolv.conf etc/systemd/system/*.wants/systemd-resolved.service
: > etc/resolv.conf
: > etc/machine-id
# The machine cannot reach a mirror.
: > etc/apt/sources.list
rm -f etc/apt/sources.list.d/*
# Only the tests of firewalld start it.
rm -f etc/systemd/system/multi-user.target.wants/firewalld.service

# The host shares the test machine's kernel, so it may change only the settings of its own network namespace.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t bpf -o mode=700 bpf sys/fs/bpf

# A private /dev keeps systemd away from the test machine's consoles and disks.
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do
    cp -a "/dev/$device" dev
done
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

mount -t tmpfs -o mode=755 tmpfs run
# A shared directory would let the names of new network namespaces collide between hosts.
mkdir run/netns
for namespace in $namespaces; do
    : > "run/netns/$namespace"
    mount --bind "/run/netns/$namespace" "run/netns/$namespace"
done
while [ $# -gt 0 ]; do
    mkdir -p ".$2"
    mount --bind -o ro "$1" ".$2"
    shift 2
done

# systemd reads these overrides before the units in /usr/lib. Ansible needs none of the masked units.
mkdir -p run/systemd/system
for unit in getty.target timers.target systemd-logind.service systemd-modules-load.service systemd-binfmt.service \
    systemd-pstore.service systemd-journald-audit.socket proc-sys-fs-binfmt_misc.automount dev-hugepages.mount \
    sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount \
    e2scrub_reap.service; do
    ln -s /dev/null "run/systemd/system/$unit"
done

# `pivot_root . .` stacks the old root on top of the new one, and the unmount then removes it.
pivot_root . .
umount -l .
cd /
# Services must see the network namespaces that are created after they start.
mount --make-rshared /
exec env -i container=overlay-test /usr/bin/setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog \
    /lib/systemd/systemd --unit=multi-user.target
