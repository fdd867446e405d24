#!/bin/dash
# PID 1 of a QEMU guest. Mounts the host's root file system under a tmpfs overlay and switches to
# it. Under emulation each process costs up to 0.1 s, so the mounts are batched in fstab files.
export PATH=/bin
fail() { echo "xtask: $*"; echo o > /proc/sysrq-trigger; sleep 9; }

mount -a -T /first.fstab
read -r cmdline < /proc/cmdline
case " $cmdline " in
*" xtask.probe "*) echo "xtask: probe ok"; fail "probe done" ;;
esac
modprobe -a virtio_pci virtio_console virtiofs overlay || fail "cannot load the virtio and overlayfs kernel modules"
mount -a -T /host.fstab || fail "cannot mount the host's root file system"
mkdir /above/upper /above/work
# With CAP_FOWNER, overlayfs opens files with O_NOATIME, which an ordinary user's virtiofsd may not.
[ -O /host/bin/mount ] || restricted="setpriv --bounding-set -fowner"
$restricted mount -a -T /new.fstab || fail "cannot mount a writable overlay on the host's root file system"
cp -P /links/* /dev
# Pass guest.sh as an open file descriptor, because switch_root deletes the initramfs.
exec 9< /guest.sh
exec switch_root /new /bin/bash /proc/self/fd/9 9
