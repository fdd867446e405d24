# Not a neighbour: imitates the loss of the kernel state that `clear_kernel_state` leaves.

sysctls() {
    sysctl -a -r '^net\.ipv[46]\.(conf\.(all|default|lo|wire0)\.|ip_forward)' 2> /dev/null
}

install() {
    sysctls > /root/sysctls
    inside $router ip address add $internet/32 dev lo
    serve internet $router $internet
}

stop() {
    systemctl stop systemd-resolved systemd-networkd.socket systemd-networkd
    systemctl reset-failed
    rm -rf /run/overlay /run/systemd/resolve/netif /sys/fs/bpf/overlay* /sys/fs/bpf/tc
    for family in -4 -6; do
        ip $family rule flush
        ip $family rule add priority 32766 lookup main
        for table in $(ip $family route show table all | grep -oP 'table \K[0-9]+' | sort -u); do
            ip $family route flush table $table
        done
    done
    batch ip <<END
rule add priority 32767 lookup default
route flush table main
address flush dev wire0 scope global
neighbour flush dev wire0 nud all
neighbour flush proxy
address add 198.18.2.1/24 dev wire0
route add default via 198.18.2.254
END
    # A write to `all` also changes the devices, so a second pass is needed.
    for pass in 1 2; do
        sysctls | grep -vFxf - /root/sysctls | sysctl -q -p -
    done
}
