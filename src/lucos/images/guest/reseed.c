/* What a clone needs and busybox cannot do: exit(ioctl(0, RNDRESEEDCRNG)), with /dev/urandom as input. */

enum { IOCTL = 16, EXIT = 60, RNDRESEEDCRNG = 0x5207 };

void _start(void) {
    long result;
    asm volatile("syscall" : "=a"(result) : "0"(IOCTL), "D"(0), "S"(RNDRESEEDCRNG) : "rcx", "r11");
    asm volatile("syscall" : : "a"(EXIT), "D"(result));
}
