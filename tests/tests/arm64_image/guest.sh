# PID 1 of an arm64 guest. Two network namespaces act as nodes. Each runs an agent with the container
# image as its root directory, and has one container on an encrypted network.
set -eu
/bin/busybox mkdir -p /busybox /proc /sys /run /tmp
/bin/busybox --install -s /busybox
export PATH=/usr/sbin:/usr/bin:/busybox
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t tmpfs tmpfs /run
hostname guest
# tcpdump looks up the user that it runs as.
echo root:x:0:0::/: > /etc/passwd

# The shell would prefer busybox's own `ip`.
ip() { /usr/sbin/ip "$@"; }
inside() { netns=$1; shift; nsenter --net="/run/netns/$netns" "$@"; }
pod() { node=$1; shift; inside "node$node" chroot "/pod$node" "$@"; }
step() { echo "== $(cut -d' ' -f1 /proc/uptime) s: $*"; }
eventually() {
    for _ in $(seq 60); do "$@" > /tmp/attempt 2>&1 && return; sleep 1; done
    cat /tmp/attempt
    return 1
}
finish() {
    [ $? = 0 ] || { tail -n 40 /tmp/*.log; pod 1 overlay status; dmesg | tail; } || true
    poweroff -f
}
trap finish EXIT

step "Linux $(uname -r)"
for netns in node1 node2 web1 web2; do
    ip netns add $netns
    ip -n $netns link set lo up
done
ip -n node1 link add eth0 type veth peer name eth0 netns node2
for node in 1 2; do
    ip -n node$node address add 192.0.2.$node/24 dev eth0
    ip -n node$node link set eth0 up
    root=/pod$node
    cp -al /image $root
    mkdir -p $root/dev $root/proc $root/sys $root/run/netns $root/usr/lib/modules
    mount -t devtmpfs devtmpfs $root/dev
    mount -t proc proc $root/proc
    inside node$node mount -t sysfs sysfs $root/sys
    mount -t bpf bpf $root/sys/fs/bpf
    mount --rbind /run/netns $root/run/netns
    mount --bind /usr/lib/modules $root/usr/lib/modules
    mkdir $root/etc/overlay
    echo 'docker.enabled = false' > $root/etc/overlay/overlay-agent.toml
    pod $node overlay-agent run > /tmp/agent$node.log 2>&1 &
done

step "form a cluster"
for node in 1 2; do eventually test -S /pod$node/run/overlay/agent.sock; done
pod 1 overlay init --advertise 192.0.2.1 --name node1 > /dev/null
pod 1 overlay token show worker -q |
    pod 2 overlay join --token-file - --advertise 192.0.2.2 --name node2 192.0.2.1

step "attach one container with the command-line tool and one with the CNI plugin"
pod 1 overlay network create --encrypted --subnet 10.0.9.0/24 blue
service=$(pod 1 overlay service create web --network blue --port 80:8080)
eventually pod 2 overlay network inspect blue
web1=$(pod 1 overlay endpoint attach blue --netns web1 --name web | awk '{ print $2 }')
echo '{"cniVersion": "1.0.0", "name": "pods", "type": "ovl", "network": "blue"}' |
    CNI_COMMAND=ADD CNI_CONTAINERID=web2 CNI_IFNAME=eth0 CNI_NETNS=/run/netns/web2 \
        pod 2 /usr/lib/cni/ovl

step "send traffic to the container and to the service"
inside node1 tcpdump -Z root -U --immediate-mode -i eth0 -w /tmp/wire.pcap 2> /tmp/tcpdump.log &
eventually grep -q listening /tmp/tcpdump.log
mkdir /tmp/site
seq 50000 | sed 's/^/secret line /' > /tmp/site/file
inside web1 httpd -p 8080 -h /tmp/site
eventually inside web2 ping -c 1 -W 1 "$web1"
for server in "$web1:8080" "$service"; do
    rm -f /tmp/received
    eventually inside web2 timeout 10 wget -q -O /tmp/received "http://$server/file"
    cmp /tmp/site/file /tmp/received
done

step "check the wire, the BPF programs and the modules"
has_captured_esp() { [ "$(tcpdump -Z root -nr /tmp/wire.pcap esp | wc -l)" -ge 20 ]; }
eventually has_captured_esp
[ "$(grep -c 'secret line' /tmp/wire.pcap)" = 0 ]
# The kernel lists a program here only if the JIT compiler has translated it.
grep -q 'bpf_prog_.*_endpoint_tx' /proc/kallsyms
# The image has no modprobe, so the agent must have run the guest's. It unloads the module again
# if the module is faulty.
[ -d /sys/module/esp4_offload ] || pod 1 overlay doctor | grep 'intentionally not loaded'
for node in 1 2; do eventually pod $node overlay status; done
cat /tmp/attempt
pod 1 overlay doctor

pages=$(awk '/KernelPageSize/ { print $2, $3; exit }' /proc/self/smaps)
step "passed on $(uname -m) with pages of $pages"
