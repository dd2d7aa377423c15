/* Sends back what comes to UDP port 7, by IPv4 and IPv6. Busybox has no server for UDP. */

enum { SOCKET = 41, SENDTO = 44, RECVFROM, BIND = 49, EXIT = 60, AF_INET6 = 10, SOCK_DGRAM = 2 };

struct place { unsigned short family; unsigned char port[2], rest[24]; };

static long syscall(long number, long a, long b, long c, long e, long f) {
    asm volatile("xor %%r10, %%r10; mov %5, %%r8; mov %6, %%r9; syscall"
                 : "=a"(number) : "0"(number), "D"(a), "S"(b), "d"(c), "m"(e), "m"(f)
                 : "rcx", "r8", "r9", "r10", "r11", "memory");
    return number;
}

void _start(void) {
    static struct place here = {AF_INET6, {0, 7}}, peer;
    static char data[65536];
    long fd = syscall(SOCKET, AF_INET6, SOCK_DGRAM, 0, 0, 0);
    if (syscall(BIND, fd, (long)&here, sizeof here, 0, 0) < 0) syscall(EXIT, 1, 0, 0, 0, 0);
    for (;;) {
        int peer_bytes = sizeof peer;
        long length = syscall(RECVFROM, fd, (long)data, sizeof data, (long)&peer, (long)&peer_bytes);
        if (length >= 0) syscall(SENDTO, fd, (long)data, length, (long)&peer, peer_bytes);
    }
}
