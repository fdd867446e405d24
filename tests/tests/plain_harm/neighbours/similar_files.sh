# Files and a group with names like the overlay's. Users of overlayfs choose such names.

files='/etc/overlay/mounts.conf /etc/overlayroot.conf /var/lib/overlay/upper/data /etc/cni/net.d/00-ovl.conflist
    /etc/cni/net.d/99-overlay.conflist /etc/containers/networks/overlay.json /var/lib/rancher/k3s/data/cni/ovl
    /opt/cni/bin/ovl-old /run/docker/plugins/ovl2.sock'

install() {
    for file in $files; do
        write $file '{"cniVersion": "1.0.0", "name": "ovl", "driver": "bridge", "plugins": [{"type": "bridge"}]}'
    done
    groupadd overlay
    # A process of another program with the agent's name.
    mkdir -p /opt/site
    cp /usr/bin/sleep /opt/site/overlay-agent
    systemd-run --quiet --unit=site-agent /opt/site/overlay-agent infinity
}

start() {
    write /run/overlay/work/data ''
    $probe pin /sys/fs/bpf/overlay/monitor
}

observe() {
    describe_files $files
    ls /run/overlay/work/data /sys/fs/bpf/overlay/monitor
    getent group overlay
    systemctl is-active site-agent
}
