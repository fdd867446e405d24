# Second boot stage of a guest, running on the host's root file system. Executes the command lines
# that xtask sends. Commands, stdout and stderr each have their own channel. After each command, a
# marker with the exit status is written to both stdout and stderr.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export HOME=/root TERM=dumb LANG=C.UTF-8
echo overlay-vm > /proc/sys/kernel/hostname
# If an ordinary user starts the guest, the files of the host's root belong to `nobody`. A
# set-user-ID program such as `mount` would then lose its privileges.
[ -O /bin/mount ] || setpriv --no-new-privs mount -o remount,bind,nosuid /
# Use one fstab instead of several `mount` commands: under emulation, each process costs up to 0.1
# s.
echo "\
tmpfs /tmp tmpfs mode=1777 0 0
devpts /dev/pts devpts X-mount.mkdir 0 0
tmpfs /dev/shm tmpfs X-mount.mkdir 0 0
bpf /sys/fs/bpf bpf defaults 0 0
cgroup2 /sys/fs/cgroup cgroup2 defaults 0 0
debugfs /sys/kernel/debug debugfs defaults 0 0" > /run/fstab
mount -a -T /run/fstab

if [ -d /sys/class/virtio-ports ]; then
    mount -t tracefs tracefs /sys/kernel/tracing
    ln -s hvc0 /dev/terminal
    for name in /sys/class/virtio-ports/*/name; do
        device=${name%/name}
        device=/dev/${device##*/}
        case $(< "$name") in
        xtask.commands) exec 10< "$device" ;;
        xtask.out) exec 11> "$device" ;;
        xtask.err) exec 12> "$device" ;;
        esac
    done
else
    # User-mode Linux 6.1 gets a random seed from the host, but does not count it as entropy, even
    # with random.trust_bootloader=on. getrandom(2) would then block for minutes in an idle guest.
    # The ioctl is RNDADDTOENTCNT. Perl must not find /dev/urandom at its start, because a read
    # makes the kernel collect timing jitter in a busy loop for up to ten seconds.
    mv /dev/urandom /dev/urandom.hidden
    perl -e 'my $bits = pack "i", 256;
        open(my $pool, "<", "/dev/random") or die "xtask: cannot open /dev/random: $!\n";
        ioctl($pool, 0x40045201, $bits) or die "xtask: cannot credit the random seed: $!\n"' || exit
    mv /dev/urandom.hidden /dev/urandom
    # In user-mode Linux the channels are terminals. Give commands pipes instead, because some
    # programs write colour codes to a terminal.
    ln -s /proc/self/fd/0 /dev/stdin
    ln -s /proc/self/fd/1 /dev/stdout
    ln -s /proc/self/fd/2 /dev/stderr
    ln -s tty4 /dev/terminal
    for number in 1 2 3; do stty -F /dev/tty$number raw -echo; done
    exec 10< /dev/tty1 11> >(exec cat > /dev/tty2) 12> >(exec cat > /dev/tty3)
fi
read -r marker < /proc/cmdline
marker=${marker##*xtask.marker=}
marker=${marker%% *}
ended() {
    printf '\036%s:%d\n' "$marker" "$1" >&11
    printf '\036%s:%d\n' "$marker" "$1" >&12
}

ended 0
# A command arrives in fragments, and each one is acknowledged. An empty line executes the command.
line=
while IFS= read -r fragment <&10; do
    if [ -n "$fragment" ]; then
        line+=$fragment
        ended 0
        continue
    fi
    ( eval "$line" ) < /dev/null >&11 2>&12 9<&- 10<&- 11>&- 12>&-
    ended $?
    line=
done
echo o > /proc/sysrq-trigger
sleep 9
