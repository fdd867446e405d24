# Another overlay network on the same uplink, as Flannel sets it up.

install() {
    batch ip $router <<END
link add flannel.1 address 52:54:00:00:02:02 type vxlan id 1 dstport 8472 local 198.18.2.254 remote 198.18.2.1
address add 10.244.1.1/16 dev flannel.1
link set flannel.1 up
END
}

start() {
    batch ip <<END
link add flannel.1 address 52:54:00:00:02:01 type vxlan id 1 dstport 8472 local 198.18.2.1 dev wire0 nolearning
address add 10.244.0.1/32 dev flannel.1
link set flannel.1 up
neighbour add 10.244.1.1 lladdr 52:54:00:00:02:02 dev flannel.1
route add 10.244.1.0/24 via 10.244.1.1 dev flannel.1 onlink
END
    bridge fdb add 52:54:00:00:02:02 dev flannel.1 dst 198.18.2.254
}

observe() {
    bridge fdb show dev flannel.1 | sort
    $probe connect 10.244.1.1
}
