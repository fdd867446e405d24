# Interfaces whose names start like the overlay's. Each leads to the router, and systemd-networkd manages them.

links='ovl-backup ovlearn0 ovlgate ovlwan'

install() {
    write /etc/systemd/networkd.conf.d/site.conf '[Network]
ManageForeignRoutes=no
ManageForeignRoutingPolicyRules=no'
    write /etc/systemd/network/50-site.network "[Match]
Name=$links
[Network]
KeepConfiguration=yes
LinkLocalAddressing=no
IPv6AcceptRA=no"
}

start() {
    number=0
    for link in $links; do
        number=$((number + 1))
        if ip link show $link > /dev/null 2>&1; then continue; fi
        batch ip <<END
link add $link address 52:54:00:00:03:0$number type veth peer name $link netns $router
address add 172.24.$number.2/24 dev $link
link set $link up
END
        batch ip $router <<END
address add 172.24.$number.1/24 dev $link
link set $link up
END
    done
    systemctl start systemd-networkd
    retry is_managed
}

recover() {
    start
}

is_managed() {
    for link in $links; do
        index=$(ip -o link show $link | cut -d: -f1)
        grep -q 50-site.network /run/systemd/netif/links/$index || { echo "$link is unmanaged"; return 1; }
    done
}

observe() {
    is_managed
    ip -4 -brief address | grep -E "^($(echo $links | tr ' ' '|'))@" | sed 's/@if[0-9]* */ /' | sort
    $probe connect 172.24.1.1 172.24.2.1 172.24.3.1 172.24.4.1
}
