# The XFRM policies of an IKE daemon, and of Docker's encrypted overlay networks. `inventory` observes them.

start() {
    tunnel='proto esp reqid 1 mode tunnel'
    batch ip <<END
xfrm policy add src 172.30.1.0/24 dst 172.30.2.0/24 dir out tmpl src 198.18.2.1 dst 198.51.100.1 $tunnel
xfrm policy add src 172.30.2.0/24 dst 172.30.1.0/24 dir in tmpl src 198.51.100.1 dst 198.18.2.1 $tunnel
xfrm policy add dst 172.30.3.0/24 dir out priority 100 action block
xfrm policy add src 198.18.2.1 dst 198.51.100.2 proto udp dport 4789 dir out mark 0xd0c4e3 tmpl proto esp reqid 13681891
END
    # Not every kernel has ESP.
    ip xfrm state add src 198.18.2.1 dst 198.51.100.1 $tunnel spi 0x1000 \
        aead 'rfc4106(gcm(aes))' 0x0102030405060708090a0b0c0d0e0f1011121314 128 2> /dev/null || true
}
