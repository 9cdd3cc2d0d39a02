"""An Ethernet switch between network namespaces, with faults.

usage: switch.py SEED NAMESPACE...

It creates a TAP device, eth0, in each namespace. The hardware address of a station ends in its number, from 1. The
switch sends a frame to the station that its address names, or to all others.

Each line on standard input is JSON with all faults from then on. The answer is `ok`.
* `cut`: a list of [from, to], the stations between which frames are lost.
* `drop_large`: the stations that neither send nor receive frames above 1,400 bytes.
* `loss`: the share of lost frames, in thousandths.
* `delay_ms`: the least and greatest delay. Each frame has its own delay, so frames may overtake each other.
* `far`: the stations of a second site. If there are any, only frames between the two sites are lost and delayed.

The line `carried` is answered with the number of bytes that were sent between the sites so far.

The program ends with standard input. It does not use netem, since many kernels lack that module.
"""
import ctypes
import fcntl
import heapq
import json
import os
import random
import select
import struct
import sys
import time

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454ca
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
FRAME_BYTES_MAX = 65536
FRAMES_AT_ONCE = 64
LARGE_BYTES = 1400
# Delayed frames that the switch keeps. Further ones are lost, as in a real switch.
WAITING_MAX = 20000


def plug(namespace):
    """Creates a TAP device in the namespace, and returns its file descriptor. The thread stays in that namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    place = os.open('/run/netns/' + namespace, os.O_RDONLY)
    if libc.setns(place, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), 'setns ' + namespace)
    os.close(place)
    tap = os.open('/dev/net/tun', os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack('16sH22x', b'eth0', IFF_TAP | IFF_NO_PI))
    return tap


class Switch(object):

    def __init__(self, seed, taps):
        self.random = random.Random(seed)
        self.taps = taps
        self.cut = set()
        self.drop_large = set()
        self.loss = 0
        self.delay = [0, 0]
        self.far = set()
        self.carried = 0
        self.waiting = []
        self.count = 0

    def order(self, line):
        if line == b'carried':
            os.write(1, b'%d\n' % self.carried)
            return
        faults = json.loads(line)
        self.cut = set(tuple(pair) for pair in faults.get('cut', []))
        self.drop_large = set(faults.get('drop_large', []))
        self.loss = faults.get('loss', 0)
        self.delay = faults.get('delay_ms', [0, 0])
        self.far = set(faults.get('far', []))
        os.write(1, b'ok\n')

    def frames_from(self, station):
        for _ in range(FRAMES_AT_ONCE):
            try:
                frame = os.read(self.taps[station], FRAME_BYTES_MAX)
            except OSError:
                return  # No more frames, or the device is down.
            to = frame[5] - 1
            if frame[0] & 1 or not 0 <= to < len(self.taps):
                for other in range(len(self.taps)):
                    if other != station:
                        self.pass_on(station, other, frame)
            elif to != station:
                self.pass_on(station, to, frame)

    def pass_on(self, station, to, frame):
        if (station, to) in self.cut:
            return
        if len(frame) > LARGE_BYTES and self.drop_large & {station, to}:
            return
        if self.far and (station in self.far) == (to in self.far):
            self.deliver(to, frame)
            return
        self.carried += len(frame)
        if self.random.randrange(1000) < self.loss:
            return
        least, most = self.delay
        if most == 0:
            self.deliver(to, frame)
        elif len(self.waiting) < WAITING_MAX:
            self.count += 1
            due = time.monotonic() + self.random.uniform(least, most) / 1e3
            heapq.heappush(self.waiting, (due, self.count, to, frame))

    def deliver(self, to, frame):
        try:
            os.write(self.taps[to], frame)
        except OSError:
            pass  # The device is down or its queue is full, so the frame is lost.

    def deliver_due(self):
        """Delivers all frames that are due. Returns the milliseconds until the next one, or None if none waits."""
        now = time.monotonic()
        while self.waiting and self.waiting[0][0] <= now:
            _, _, to, frame = heapq.heappop(self.waiting)
            self.deliver(to, frame)
        return max(0.0, self.waiting[0][0] - now) * 1e3 if self.waiting else None

    def run(self):
        poll = select.poll()
        poll.register(0, select.POLLIN)
        station_of = dict((tap, station) for station, tap in enumerate(self.taps))
        for tap in self.taps:
            poll.register(tap, select.POLLIN)
        said = b''
        while True:
            for found, _ in poll.poll(self.deliver_due()):
                if found in station_of:
                    self.frames_from(station_of[found])
                    continue
                more = os.read(0, 65536)
                if not more:
                    return
                said += more
                while b'\n' in said:
                    line, said = said.split(b'\n', 1)
                    self.order(line)


def main():
    taps = [plug(namespace) for namespace in sys.argv[2:]]
    os.write(1, b'ok\n')
    Switch(int(sys.argv[1]), taps).run()


if __name__ == '__main__':
    main()
