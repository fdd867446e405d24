# A shaper, and filters on the uplink and on lo at the priority that the agent uses on kernels without TCX.

start() {
    batch tc <<END
qdisc add dev virbr0 root handle 1: tbf rate 100mbit burst 64k latency 50ms
qdisc add dev wire0 clsact
filter add dev wire0 ingress priority 1 handle 1 bpf bytecode '1,6 0 0 0'
filter add dev wire0 egress priority 1 handle 1 bpf bytecode '1,6 0 0 0'
qdisc replace dev lo clsact
filter replace dev lo ingress priority 1 handle 1 bpf bytecode '1,6 0 0 0'
END
}

observe() {
    batch tc <<END
qdisc show dev wire0
qdisc show dev virbr0
filter show dev wire0 ingress
filter show dev wire0 egress
qdisc show dev lo
filter show dev lo ingress
END
}
