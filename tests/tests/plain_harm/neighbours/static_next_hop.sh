# An administrator's permanent neighbour entry for the next hop to the other node, for which the agent wants an entry too.

start() {
    mac=$(inside $router ip -brief link show port2 | awk '{ print $3 }')
    ip neighbour replace 198.18.2.254 lladdr $mac dev wire0 nud permanent
}

recover() {
    ip neighbour del 198.18.2.254 dev wire0
    start
}

observe() {
    ip neighbour show 198.18.2.254 dev wire0
}
