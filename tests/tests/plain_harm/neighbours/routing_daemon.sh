# The routes, addresses and neighbour entries of BIRD, keepalived and an administrator. `inventory` observes them.

start() {
    batch ip <<END
address add 198.18.2.50/32 dev wire0 label wire0:vip
route add 172.20.0.0/16 via 198.18.2.254 proto bird metric 32
route add blackhole 172.21.0.0/26 proto bird
route add unreachable 172.16.0.0/12 metric 4000
route add unreachable 172.22.0.0/16 proto kernel metric 1000
route add unreachable fd77::/16 metric 4000
route add default via 198.18.2.254 table 7
rule add priority 7000 from 198.18.2.50 lookup 7
neighbour replace 198.18.2.70 lladdr 52:54:00:00:04:01 dev wire0 nud permanent
neighbour add proxy 198.18.2.60 dev wire0
END
}
