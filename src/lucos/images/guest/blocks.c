/* The workload `blocks`: twice a second, append a numbered block to every disk, flush it, and say so.
 *
 * Blocks carry a tag, which is new whenever the guest finds a disk. lab/campaign/observer.py reads the blocks
 * and these lines, in which DISK is the name of a data disk, or - for the first disk:
 *
 *   found DISK TAG [EARLIER-TAG:LAST-NUMBER]...    flushed DISK TAG NUMBER    damaged DISK NUMBER
 */

enum { READ, WRITE, OPEN, CLOSE, PREAD = 17, PWRITE, NANOSLEEP = 35, FDATASYNC = 75, GETRANDOM = 318 };
enum { READ_WRITE_DIRECT = 040002, GRND_INSECURE = 4 };
/* The blocks are scattered over the last 16 MiB of a mini disk, which its files reach last. */
enum { FIRST_BYTE = 48 << 20, BLOCK_BYTES = 512, WORDS = 128, BLOCKS = 32768, STRIDE = 257 };
enum { DISKS = 8, CHECKS = 2 };

struct disk {
    char name[24];
    long attachment;
    unsigned tag, count, checked, tags[BLOCKS];
};

static struct disk disks[DISKS];
static char line[4096], room[2 * BLOCK_BYTES];
static unsigned *block;
static int length;

static long call(long number, long a, long b, long c, long d) {
    long result;
    asm volatile("mov %5, %%r10; syscall"
                 : "=a"(result) : "0"(number), "D"(a), "S"(b), "d"(c), "m"(d) : "rcx", "r10", "r11", "memory");
    return result;
}

static void add(const char *text) {
    while (*text && length < sizeof line - 1) line[length++] = *text++;
}

static void add_number(const char *before, unsigned number) {
    char digits[11], *first = digits + 10;
    *first = 0;
    do *--first = '0' + number % 10; while (number /= 10);
    add(before);
    add(first);
}

static void begin(const char *verb, struct disk *disk) {
    length = 0;
    add(verb);
    add(disk->name[0] ? disk->name : "-");
}

static void say(void) {
    line[length++] = '\n';
    call(WRITE, 1, (long)line, length, 0);
}

static long open_of(const char *folder, int index, const char *file, int flags) {
    length = 0;
    add(folder);
    line[length++] = 'a' + index;
    add(file);
    line[length] = 0;
    return call(OPEN, (long)line, flags, 0, 0);
}

static void read_attribute(int index, const char *file, char *text, int size) {
    long fd = open_of("/sys/block/vd", index, file, 0), got = call(READ, fd, (long)text, size - 1, 0);
    text[got > 0 ? got : 0] = 0;
    call(CLOSE, fd, 0, 0, 0);
}

static int transfer(long how, long fd, unsigned number) {
    return call(how, fd, (long)block, BLOCK_BYTES, FIRST_BYTE + number * STRIDE % BLOCKS * BLOCK_BYTES) == BLOCK_BYTES;
}

/* 0 if the block that was read is not the one with this number. */
static unsigned tag_of(unsigned number) {
    for (int i = 0; i < WORDS; i += 2)
        if (block[i] != number || block[i + 1] != block[1]) return 0;
    return block[1];
}

static int find(struct disk *disk, int index, long fd) {
    read_attribute(index, "/serial", disk->name, sizeof disk->name);
    for (disk->count = 0; disk->count + 1 < BLOCKS; disk->count++) {
        if (!transfer(PREAD, fd, disk->count + 1)) return 0;
        if (!(disk->tags[disk->count + 1] = tag_of(disk->count + 1))) break;
    }
    call(GETRANDOM, (long)&disk->tag, sizeof disk->tag, GRND_INSECURE, 0);
    disk->tag |= 1;
    begin("found ", disk);
    add_number(" ", disk->tag);
    for (unsigned number = 1; number <= disk->count; number++)
        if (number == disk->count || disk->tags[number] != disk->tags[number + 1]) {
            add_number(" ", disk->tags[number]);
            add_number(":", number);
        }
    say();
    return 1;
}

static void check(struct disk *disk, long fd, unsigned number) {
    if (!transfer(PREAD, fd, number) || tag_of(number) == disk->tags[number]) return;
    begin("damaged ", disk);
    add_number(" ", number);
    say();
}

static void append(struct disk *disk, long fd) {
    unsigned number = disk->count + 1;
    for (int i = 0; i < WORDS; i += 2) block[i] = number, block[i + 1] = disk->tag;
    if (!transfer(PWRITE, fd, number) || call(FDATASYNC, fd, 0, 0, 0)) return;
    disk->tags[disk->count = number] = disk->tag;
    begin("flushed ", disk);
    add_number(" ", disk->tag);
    add_number(" ", number);
    say();
}

static void visit(struct disk *disk, int index, long fd) {
    char text[24];
    long attachment = 0; /* the kernel numbers them */
    read_attribute(index, "/diskseq", text, sizeof text);
    for (char *digit = text; *digit >= '0'; digit++) attachment = 10 * attachment + *digit - '0';
    if (!attachment || (attachment != disk->attachment && !find(disk, index, fd))) return;
    disk->attachment = attachment;
    if (disk->count) { /* a disk may also change under a guest that runs */
        check(disk, fd, disk->count);
        for (int i = 0; i < CHECKS; i++) check(disk, fd, disk->checked++ % disk->count + 1);
    }
    if (disk->count + 1 < BLOCKS) append(disk, fd);
}

void _start(void) {
    static long pause[2] = {0, 500000000};
    block = (unsigned *)(((long)room + BLOCK_BYTES - 1) & -BLOCK_BYTES);
    for (;; call(NANOSLEEP, (long)pause, 0, 0, 0))
        for (int index = 0; index < DISKS; index++) {
            long fd = open_of("/dev/vd", index, "", READ_WRITE_DIRECT);
            if (fd < 0) continue;
            visit(&disks[index], index, fd);
            call(CLOSE, fd, 0, 0, 0);
        }
}
