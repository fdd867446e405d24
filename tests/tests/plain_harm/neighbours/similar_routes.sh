# Routes and rules that have a table number, priority, metric or protocol of the overlay's, but not its mark.

start() {
    batch ip <<END
route add 172.25.1.0/24 via 198.18.2.254 table 28500
route add 172.25.2.0/24 via 198.18.2.254 table 28501
route add unreachable 172.25.3.0/24 metric 1073741824
rule add priority 32750 to 172.25.1.0/24 lookup 28500
rule add priority 32765 to 172.25.2.0/24 lookup 28501 protocol kernel
END
}

observe() {
    { ip route show table all; ip rule; } | grep -F 172.25.
}
