# A shaper, and filters on the uplink at the priority that the agent uses on kernels without TCX.

start() {
    batch tc <<END
qdisc add dev virbr0 root handle 1: htb default 1
class add dev virbr0 parent 1: classid 1:1 htb rate 100mbit quantum 1514
qdisc add dev wire0 clsact
filter add dev wire0 ingress priority 1 handle 1 bpf bytecode '1,6 0 0 0'
filter add dev wire0 egress priority 1 handle 1 bpf bytecode '1,6 0 0 0'
filter add dev wire0 egress priority 2 protocol ip u32 match ip dst 198.51.100.9 flowid 1:1
END
}

observe() {
    batch tc <<END | sed 's/ direct_packets_stat [0-9]*//'
qdisc show dev wire0
qdisc show dev virbr0
class show dev virbr0
filter show dev wire0 ingress
filter show dev wire0 egress
END
}
