# A virtual machine behind a bridge with NAT, as libvirt sets it up.

has_link_local_route() {
    ip -6 route show dev virbr0 | grep -q fe80
}

start() {
    sysctl -qw net.ipv4.ip_forward=1
    batch ip <<END
link add virbr0 address 52:54:00:00:00:01 type bridge
link add vnet0 address 52:54:00:00:00:02 type veth peer name eth0 address 52:54:00:00:00:03 netns $guest
link set vnet0 master virbr0 up
address add 192.168.122.1/24 dev virbr0
link set virbr0 up
END
    batch ip $guest <<END
address add 192.168.122.2/24 dev eth0
link set eth0 up
route add default via 192.168.122.1
END
    iptables-restore --noflush <<END
*filter
-A FORWARD -i virbr0 -j ACCEPT
-A FORWARD -o virbr0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
-A POSTROUTING -s 192.168.122.0/24 -o wire0 -j MASQUERADE
COMMIT
END
    # The kernel adds this route up to a second after the bridge has a carrier.
    retry has_link_local_route
}

observe() {
    inside $guest $probe connect $internet
}
