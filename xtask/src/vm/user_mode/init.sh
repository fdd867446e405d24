#!/bin/bash
# PID 1 of a user-mode Linux guest. The guest boots on the host's root file system, read-only. This
# script adds a writable tmpfs overlay and switches to it.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
fail() { echo "xtask: $*"; exit 1; }
# guest.sh explains why the set-user-ID bit of `mount` must be ignored.
mount() { setpriv --no-new-privs mount "$@"; }

exec 9< "${0%/*}/../guest.sh"
mount -t proc proc /proc || fail "cannot mount /proc"
# A kernel fault prints the function's name and the registers at level 6, which `quiet` hides.
echo 7 > /proc/sys/kernel/printk
mount -t tmpfs tmpfs /mnt || fail "cannot mount a tmpfs"
mkdir /mnt/upper /mnt/work /mnt/new
echo "\
overlay /mnt/new overlay lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work 0 0
tmpfs /mnt/new/run tmpfs mode=755 0 0
proc /mnt/new/proc proc defaults 0 0
sysfs /mnt/new/sys sysfs defaults 0 0
devtmpfs /mnt/new/dev devtmpfs defaults 0 0" > /mnt/fstab
mount -a -T /mnt/fstab || fail "cannot mount a writable overlay on the host's root file system"
cd /mnt/new && mkdir run/host && pivot_root . run/host || fail "cannot switch to the new root file system"
ln -s /proc/self/fd dev/fd
exec chroot . /bin/bash /proc/self/fd/9 9
