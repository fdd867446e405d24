# A second interface, in a LAN that also has the manager. The host must keep its own link to that LAN.

start() {
    ip link add lan0 address 52:54:00:00:05:01 type veth peer name lan0 address 52:54:00:00:05:02 netns $manager
    # The kernel would add the link's IPv6 routes up to a second later.
    echo 1 > /proc/sys/net/ipv6/conf/lan0/disable_ipv6
    batch ip <<END
address add 192.168.8.2/24 dev lan0
link set lan0 up
END
    batch ip $manager <<END
address add 192.168.8.1/24 dev lan0
link set lan0 up
END
}

observe() {
    ip route get 192.168.8.5
}
