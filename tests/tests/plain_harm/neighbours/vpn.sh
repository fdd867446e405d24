# A VPN with the packet marks, rules, routing table and address range of Tailscale. The VPN carries all traffic for the
# server, except for the packets with its own mark.

install() {
    inside $router ip address add 100.100.2.136/32 dev lo
}

start() {
    batch ip <<END
link add vpn0 address 52:54:00:00:01:01 type veth peer name vpn0 address 52:54:00:00:01:02 netns $router
address add 100.64.0.2/24 dev vpn0
link set vpn0 up
route add 100.100.2.136 via 100.64.0.1 table 52
rule add priority 5210 fwmark 0x80000/0xff0000 lookup main
rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
rule add priority 5270 lookup 52
END
    batch ip $router <<END
address add 100.64.0.1/24 dev vpn0
link set vpn0 up
END
}

observe() {
    $probe connect 100.100.2.136 100.100.2.136,0x80000
}
