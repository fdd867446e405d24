# Servers that start after the agent, and bind the ports of DNS, mDNS, IKE and WireGuard on all addresses.

observe() {
    $probe listen 53 5353 500 4500 51820
}
