# Two servers on the Internet. The host reaches the first through an exit node, and a container reaches the second from
# a fixed address.

install() {
    batch ip $router <<END
address add 203.0.113.98/32 dev lo
address add 203.0.113.97/32 dev lo
END
}

uses_routes() {
    $probe connect 203.0.113.98 | grep -q 'sees 198.18.1.1$' &&
        inside $guest $probe connect 203.0.113.98 | grep -q 'sees 198.18.1.1$' &&
        inside $web $probe connect 203.0.113.97 | grep -q 'sees 198.18.2.50$'
}

start() {
    retry uses_routes
}

# The replies of the host's SSH server must not take the exit route.
observe() {
    inside $router $probe knock 203.0.113.98 198.18.2.1 22
}
