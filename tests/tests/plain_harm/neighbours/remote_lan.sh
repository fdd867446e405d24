# A machine in the LAN of another node. The LAN has a small MTU, so the host caches a path-MTU route for the machine.

install() {
    batch ip $manager <<END
link add lan mtu 1280 type veth peer name lan mtu 1280 netns $nas
address add 192.168.7.1/24 dev lan
link set lan up
END
    batch ip $nas <<END
address add 192.168.7.5/24 dev lan
link set lan up
END
    serve nas $nas
}

has_route() {
    ip route show 192.168.7.0/24 | grep -q via
}

start() {
    retry has_route
    # A release with the known fault loses the machine at once.
    timeout 1 $probe send 192.168.7.5 1300 || true
}

observe() {
    $probe send 192.168.7.5 1300
    ip route show cache | grep -q 192.168.7.5
}
