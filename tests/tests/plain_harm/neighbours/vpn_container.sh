# A container deletes its default route, so that it sends nothing outside its VPN.

start() {
    inside $app ip route del default
}

recover() {
    start
}

observe() {
    if inside $app ip route show default | grep .; then return 1; fi
}
