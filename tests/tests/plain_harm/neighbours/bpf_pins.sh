# The maps that other programs have pinned, one of them in a layout like the overlay's.

start() {
    $probe pin /sys/fs/bpf/tc/globals/cilium_lxc /sys/fs/bpf/overlay-monitor/v1/maps/drops
}

observe() {
    find /sys/fs/bpf | sort
}
