# systemd-resolved on a host whose network provides no DNS server. It uses FallbackDNS only while no link has a server.

install() {
    write /etc/systemd/resolved.conf.d/site.conf "[Resolve]
FallbackDNS=
FallbackDNS=$internet
DNSStubListener=no
LLMNR=no
MulticastDNS=no
Cache=no"
    ln -sf /run/systemd/resolve/resolv.conf /etc/resolv.conf
}

start() {
    systemctl start systemd-resolved
    retry resolvectl domain vpn0 '~corp.example'
}

observe() {
    resolvectl domain vpn0 | sed 's/^Link [0-9]*//'
    resolvectl query -4 --legend=no www.example.org | grep -o 203.0.113.80
}
