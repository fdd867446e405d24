# The files of other CNI plugins, of Podman and of Docker. `inventory` observes them.

install() {
    write /etc/cni/net.d/00-multus.conf '{"cniVersion": "1.0.0", "name": "multus", "type": "multus"}'
    write /etc/cni/net.d/99-bridge.conflist '{"cniVersion": "1.0.0", "name": "bridge", "plugins": [{"type": "bridge"}]}'
    write /etc/cni/net.d/99-empty.conflist '{"name": null, "plugins": null}'
    write /etc/cni/net.d/99-damaged.conflist '{'
    write /etc/containers/networks/bridge.json '{"name": "bridge", "driver": "bridge"}'
    write /etc/docker/plugins/weave.spec unix:///run/weave.sock
    write /run/docker/plugins/weave.sock.lock ''
    write /etc/modprobe.d/site.conf 'blacklist sctp'
    write /etc/sysctl.d/60-site.conf 'net.ipv4.conf.*.rp_filter = 2'
    for plugin in /opt/cni/bin/loopback /opt/cni/bin/bridge /usr/lib/cni/loopback /usr/lib/netavark/macvlan; do
        write $plugin '#!/bin/sh'
    done
}
