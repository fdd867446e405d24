# The host learns its IPv6 routes from router advertisements, which Linux ignores on an interface that forwards.

prefix=2001:db8:a::

has_route() {
    ip -6 route show "$1" dev wire0 | grep -q .
}

learn_prefix() {
    inside $router $probe advertise port2 $prefix
    has_route $prefix/64 || { sleep 2; has_route $prefix/64; }
    ip -6 route del $prefix/64 dev wire0
}

start() {
    learn_prefix
}

recover() {
    start
}

observe() {
    has_route default
    learn_prefix
}
