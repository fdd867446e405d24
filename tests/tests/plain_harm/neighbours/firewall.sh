# An administrator's nftables firewall, and the iptables chains of Docker and Calico. `inventory` observes the rules.

start() {
    nft -f - <<END
table inet site {
    set blocked { type ipv4_addr; elements = { 198.51.100.66 } }
    chain input {
        type filter hook input priority filter
        ip saddr @blocked drop
    }
    chain output {
        type filter hook output priority filter
        ip daddr $internet tcp dport 25 reject with icmp admin-prohibited
    }
}
END
    iptables-restore --noflush <<END
*filter
:FORWARD DROP
:DOCKER-USER -
:cali-INPUT -
-A FORWARD -j DOCKER-USER
-A DOCKER-USER -j RETURN
-A INPUT -m comment --comment "cali:Cz_u1IQiXIMmKD4c" -j cali-INPUT
COMMIT
END
}

# Programs that manage iptables stop working if a table has a rule that iptables cannot express.
observe() {
    rules=$(iptables-save 2>&1)
    if echo "$rules" | grep -i incompatible; then return 1; fi
    echo "$rules" | iptables-restore --test
}
