"""`link.py ROUND_TRIP_MS` creates the TUN devices `site` and `client`, and delays the packets between them.

Like tests/src/link/relay.rs, it carries batches of TCP segments, which keeps it cheap.
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
# IFF_TUN, IFF_NO_PI and IFF_VNET_HDR; TUN_F_CSUM and TUN_F_TSO4.
FLAGS, OFFLOADS = 0x1 | 0x1000 | 0x4000, 0x1 | 0x2
MAX_PACKET_BYTES = 66_000
MAX_PACKETS_IN_FLIGHT = 20_000


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), FLAGS))
    fcntl.ioctl(device, TUNSETOFFLOAD, OFFLOADS)
    return device


def carry(site, client, delay_secs):
    peer, in_flight = {site: client, client: site}, deque()
    while True:
        wait_secs = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for device in select.select(list(peer), [], [], wait_secs)[0]:
            packet = os.read(device, MAX_PACKET_BYTES)
            if len(in_flight) < MAX_PACKETS_IN_FLIGHT:
                in_flight.append((time.monotonic() + delay_secs, peer[device], packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, device, packet = in_flight.popleft()
            # A device that is not up yet loses the packet.
            with contextlib.suppress(OSError):
                os.write(device, packet)


if __name__ == "__main__":
    # Waiting for a core would add to the delay.
    with contextlib.suppress(PermissionError):
        os.nice(-10)
    carry(open_device("site"), open_device("client"), float(sys.argv[1]) / 2000)
