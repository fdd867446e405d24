"""The clients and servers of the neighbours. The first argument selects a function."""

import _thread
import ctypes
import os
import struct
import sys
import time
from socket import *

ECHO_PORT = 7
TIMEOUT = 10


def serve(dns_address=None):
    """Answers TCP with the client's address, UDP with a short datagram, and DNS with 203.0.113.80."""

    def answer(port, reply, address=""):
        server = socket(AF_INET, SOCK_DGRAM)
        server.bind((address, port))
        while True:
            request, client = server.recvfrom(2048)
            server.sendto(reply(request), client)

    def dns(query):
        question = query[12 : query.index(0, 12) + 5]
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + inet_aton("203.0.113.80")
        return query[:2] + struct.pack("!5H", 0x8180, 1, 1, 0, 0) + question + record

    _thread.start_new_thread(answer, (ECHO_PORT, lambda _: b"ok"))
    if dns_address:
        _thread.start_new_thread(answer, (53, dns, dns_address))
    server = create_server(("", ECHO_PORT))
    while True:
        connection, (address, _) = server.accept()
        with connection:
            connection.sendall(address.encode())


def repeat(attempt):
    """Returns the result of the first attempt that succeeds, because a server may still be starting."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return attempt()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def connect(*targets):
    """Prints the source address that the server at each ADDRESS[,MARK] sees."""

    def attempt(address, mark="0"):
        with socket() as client:
            client.settimeout(2)
            client.setsockopt(SOL_SOCKET, SO_MARK, int(mark, 0))
            client.connect((address, ECHO_PORT))
            return client.recv(64).decode()

    for target in targets:
        print(target, "sees", repeat(lambda: attempt(*target.split(","))))


def knock(source, address, port):
    """Opens a TCP connection from the address `source`."""
    repeat(lambda: create_connection((address, int(port)), 2, (source, 0)).close())


def send(address, size):
    """Sends a UDP datagram of `size` bytes until it is answered."""

    def attempt():
        with socket(AF_INET, SOCK_DGRAM) as client:
            client.settimeout(0.3)
            client.sendto(bytes(int(size)), (address, ECHO_PORT))
            client.recv(64)

    repeat(attempt)


def listen(*ports):
    """Binds each port on all addresses for TCP and UDP, as dnsmasq does."""
    for port in ports:
        for kind in SOCK_STREAM, SOCK_DGRAM:
            with socket(AF_INET, kind) as server:
                server.setsockopt(SOL_SOCKET, SO_REUSEADDR, 1)
                server.bind(("", int(port)))
                if kind == SOCK_STREAM:
                    server.listen()


def advertise(device, prefix):
    """Sends a router advertisement with a default route and an on-link /64 prefix (RFC 4861)."""
    header = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 9000, 0, 0)
    option = struct.pack("!BBBBIII", 3, 4, 64, 0x80, 9000, 9000, 0) + inet_pton(AF_INET6, prefix)
    with socket(AF_INET6, SOCK_RAW, IPPROTO_ICMPV6) as router:
        router.setsockopt(IPPROTO_IPV6, IPV6_MULTICAST_HOPS, 255)
        repeat(lambda: router.sendto(header + option, ("ff02::1", 0, 0, if_nametoindex(device))))


def pin(*paths):
    """Pins a new BPF array map at each path."""
    map_create, object_pin, array = 0, 6, 2
    number = {"x86_64": 321, "aarch64": 280}[os.uname().machine]
    libc = ctypes.CDLL(None, use_errno=True)

    def bpf(command, attributes):
        result = libc.syscall(number, command, attributes, len(attributes))
        if result < 0:
            raise OSError(ctypes.get_errno(), "bpf")
        return result

    for path in paths:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        name = ctypes.create_string_buffer(path.encode())
        descriptor = bpf(map_create, struct.pack("4I", array, 4, 4, 1))
        bpf(object_pin, struct.pack("QII", ctypes.addressof(name), descriptor, 0))


globals()[sys.argv[1]](*sys.argv[2:])
