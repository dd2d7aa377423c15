/* The mini guest's qemu-guest-agent: it runs commands, writes files, and freezes the disk for a checkpoint.
 * Requests come on standard input, one a line, and answers go to standard output.
 *
 * It uses Linux's system calls for x86-64, as the guest has no C library.
 */

enum { READ, WRITE, OPEN, CLOSE, POLL = 7, MMAP = 9, MUNMAP = 11, DUP2 = 33, VFORK = 58, EXECVE, EXIT, WAIT4,
       FCNTL = 72, SETSID = 112, PIPE2 = 293 };
enum { O_WRONLY = 1, O_CREAT = 0100, O_TRUNC = 01000, O_NONBLOCK = 04000, O_CLOEXEC = 02000000, F_SETFL = 4 };
enum { PROT_READ_WRITE = 3, MAP_PRIVATE_ANONYMOUS = 0x22, POLLIN = 1, WNOHANG = 1, ENOSPC = 28 };

enum { REQUEST_BYTES = 256 << 10 };    /* room for commands.SEND_BYTES_MAX in base64 */
enum { STREAM_BYTES = (1 << 20) + 1 }; /* one more than commands.STREAM_BYTES_MAX, to show a cut */
enum { ANSWER_BYTES = 32 << 10, COMMANDS_MAX = 256, NO_HOST_MS = 200 };

static const char DIGITS[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
static char received[REQUEST_BYTES], *request, decoded[REQUEST_BYTES], value_of_digit[256];
static char answer[ANSWER_BYTES + 256];
static long answer_bytes, serial, frozen;
static long error; /* the first errno that `must` saw in this request */

/* The pid of a command that has ended is 0, and so is the serial of one whose result is gone. */
struct stream { unsigned char *data; long length; };
static struct command { long serial, pid; int status; struct stream streams[2]; } commands[COMMANDS_MAX];
/* The host's port, then two pipes for each command; -1 when closed. Only the first `used` commands count. */
static struct pollfd { int file; short wanted, ready; } watched[1 + 2 * COMMANDS_MAX] = {{0, POLLIN}};
static long used;

static long syscall(long number, long a, long b, long c, long d) {
    asm volatile("mov %5, %%r10; xor %%r8, %%r8; xor %%r9, %%r9; syscall"
                 : "=a"(number) : "0"(number), "D"(a), "S"(b), "d"(c), "m"(d)
                 : "rcx", "r8", "r9", "r10", "r11", "memory");
    return number;
}
#define CALL(number, a, b, c, d, ...) syscall(number, (long)(a), (long)(b), (long)(c), (long)(d))
#define call(...) CALL(__VA_ARGS__, 0, 0, 0, 0)

static long must(long result) {
    if (result < 0 && !error) error = -result;
    return result;
}

static long write_all(long file, const char *data, long left) {
    for (long done; left > 0; data += done, left -= done)
        if ((done = call(WRITE, file, data, left)) < 0) return done;
    return 0;
}

/* --- Requests: JSON as libvirt writes it, without spaces --- */

static char *after(char *text, const char *start) {
    while (*start)
        if (*text++ != *start++) return 0;
    return text;
}

/* Where its value begins, after the quote of a text; "" if it is absent. */
static char *field(const char *name) {
    for (char *at = request, *value; *at; at++)
        if (*at == '"' && (value = after(at + 1, name)) && (value = after(value, "\":")))
            return value + (*value == '"');
    return "";
}

static int is(const char *command) {
    char *end = after(field("execute"), command);
    return end && *end == '"';
}

static long number(const char *name) {
    long value = 0;
    for (char *at = field(name); *at >= '0' && *at <= '9'; at++) value = 10 * value + *at - '0';
    return value;
}

static long decode(const char *name, char *into) { /* from base64; returns the length */
    long length = 0, bits = 0, count = 0;
    for (unsigned char *at = (unsigned char *)field(name); *at && *at != '"' && *at != '='; at++) {
        bits = bits << 6 | value_of_digit[*at];
        if ((count += 6) >= 8) into[length++] = bits >> (count -= 8);
    }
    into[length] = 0;
    return length;
}

/* --- Answers --- */

static void flush(void) {
    write_all(1, answer, answer_bytes);
    answer_bytes = 0;
}

static void say(const char *text) {
    while (*text) answer[answer_bytes++] = *text++;
}

static void say_number(long value) {
    if (value > 9) say_number(value / 10);
    answer[answer_bytes++] = '0' + value % 10;
}

static void say_stream(struct stream *stream) { /* in base64; zeros follow its data */
    for (long at = 0; at < stream->length; at += 3) {
        long bits = stream->data[at] << 16 | stream->data[at + 1] << 8 | stream->data[at + 2];
        for (int n = 0; n < 4; n++)
            answer[answer_bytes++] = at + n > stream->length ? '=' : DIGITS[bits >> (18 - 6 * n) & 63];
        if (answer_bytes > ANSWER_BYTES) flush();
    }
}

static void refuse(const char *class, const char *why) {
    say("{\"error\":{\"class\":\""), say(class), say("\",\"desc\":\""), say(why);
    if (error) say_number(error);
    say("\"}}");
}

static void reply(const char *before, long value, const char *behind) { /* a negative value is left out */
    if (error == ENOSPC) return refuse("GenericError", "no space left: errno ");
    if (error) return refuse("GenericError", "errno ");
    say("{\"return\":"), say(before);
    if (value >= 0) say_number(value);
    say(behind), say("}");
}

/* --- Commands --- */

static long start_shell(const char *line, long out, long err) {
    const char *words[] = {"sh", "-c", line, 0}, *environment[] = {"PATH=/bin", "HOME=/", 0};
    long pid;
    /* Not through `call`: the child would overwrite its frame on the stack that both share. */
    asm volatile("syscall" : "=a"(pid) : "0"(VFORK) : "rcx", "r11", "memory");
    if (pid) return pid;
    call(SETSID, 0); /* or `kill 0` would end the agent */
    call(CLOSE, 0), call(OPEN, "/dev/null"), call(DUP2, out, 1), call(DUP2, err, 2);
    call(EXECVE, "/bin/sh", words, environment);
    return call(EXIT, 126);
}

static int succeeds(const char *line) {
    int status = 1;
    long pid = must(start_shell(line, 2, 2));
    return pid > 0 && call(WAIT4, pid, &status) == pid && !status;
}

static int has_ended(struct command *command) {
    if (command->pid > 0 && call(WAIT4, command->pid, &command->status, WNOHANG)) command->pid = 0;
    return command->pid <= 0;
}

static struct pollfd *pipes_of(struct command *command) { return watched + 1 + 2 * (command - commands); }

/* Reads all that a pipe holds. What is too much, or is printed after the result has gone, is dropped. */
static void drain(struct command *command, int which) {
    struct pollfd *pipe = pipes_of(command) + which;
    struct stream *stream = command->streams + which;
    long got = call(READ, pipe->file, decoded, sizeof decoded);
    if (!got) call(CLOSE, pipe->file), pipe->file = -1;
    if (got <= 0 || !command->serial) return;
    if (!stream->data) {
        long place = call(MMAP, 0, STREAM_BYTES, PROT_READ_WRITE, MAP_PRIVATE_ANONYMOUS);
        if (place < 0) return;
        stream->data = (unsigned char *)place;
    }
    for (long at = 0; at < got && stream->length < STREAM_BYTES;)
        stream->data[stream->length++] = decoded[at++];
}

static void forget(struct command *command) {
    for (struct stream *stream = command->streams; stream < command->streams + 2; stream++) {
        if (stream->data) call(MUNMAP, stream->data, STREAM_BYTES);
        stream->data = 0, stream->length = 0;
    }
    command->serial = 0;
}

static struct command *free_entry(void) { /* else that of the oldest result that nobody has fetched */
    struct command *oldest = 0;
    for (struct command *each = commands; each < commands + used; each++) {
        if (!has_ended(each) || pipes_of(each)[0].file >= 0 || pipes_of(each)[1].file >= 0) continue;
        if (!each->serial) return each;
        if (!oldest || each->serial < oldest->serial) oldest = each;
    }
    if (used < COMMANDS_MAX) return commands + used++;
    if (oldest) forget(oldest);
    return oldest;
}

static long open_pipe(struct pollfd *pipe) { /* returns the end to write to */
    int ends[] = {-1, -1};
    must(call(PIPE2, ends, O_CLOEXEC));
    call(FCNTL, ends[0], F_SETFL, O_NONBLOCK);
    pipe->file = ends[0], pipe->wanted = POLLIN;
    return ends[1];
}

static void execute(void) { /* the input is a line for the shell, whatever program the host names */
    struct command *command = free_entry();
    if (!command) return refuse("GenericError", "too many commands run");
    long out = open_pipe(pipes_of(command)), err = open_pipe(pipes_of(command) + 1);
    decode("input-data", decoded);
    if (!error) command->pid = must(start_shell(decoded, out, err));
    if (!error) command->serial = ++serial;
    call(CLOSE, out), call(CLOSE, err);
    reply("{\"pid\":", serial, "}");
}

static void report(long wanted) {
    struct command *command = commands;
    while (!wanted || command->serial != wanted)
        if (++command == commands + COMMANDS_MAX) return refuse("GenericError", "no such command");
    if (!has_ended(command)) return reply("{\"exited\":false}", -1, "");
    drain(command, 0), drain(command, 1);
    int signal = command->status & 127;
    say("{\"return\":{\"exited\":true,"), say(signal ? "\"signal\":" : "\"exitcode\":");
    say_number(signal ? signal : command->status >> 8);
    say(",\"out-data\":\""), say_stream(command->streams);
    say("\",\"err-data\":\""), say_stream(command->streams + 1), say("\"}}");
    forget(command);
}

/* --- Files --- */

static long create(const char *path) {
    return must(call(OPEN, path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644));
}

static long open_named(void) {
    char *path = field("path"), *end = path;
    while (*end && *end != '"') end++;
    *end = 0;
    return create(path);
}

static long handle(void) { return number("handle") > 2 ? number("handle") : -1; }

static void write_field(long file, const char *name) {
    must(write_all(file, decoded, decode(name, decoded)));
}

/* FAT cannot be frozen, but read only comes to the same: all is on the disk, which is marked as in order. */
static void freeze(void) {
    frozen = succeeds(": >/run/frozen;"
                      "for _ in 1 2 3 4 5; do mount -o remount,ro /disk && exit; sleep 0.1; done;"
                      "! rm /run/frozen");
    if (frozen) reply("", 1, "");
    else refuse("GenericError", "the disk is busy");
}

static void thaw(void) {
    frozen = frozen && !succeeds("mount -o remount,rw /disk; rm -f /run/frozen");
    reply("", 1, "");
}

static void serve(void) {
    if (is("guest-exec")) execute();
    else if (is("guest-exec-status")) report(number("pid"));
    else if (is("guest-sync")) reply("", number("id"), "");
    else if (is("guest-sync-delimited")) say("\377"), reply("", number("id"), "");
    else if (is("guest-ping")) reply("{}", -1, "");
    else if (is("guest-file-open")) reply("", open_named(), "");
    else if (is("guest-file-write")) write_field(handle(), "buf-b64"), reply("{}", -1, "");
    else if (is("guest-file-close")) must(call(CLOSE, handle())), reply("{}", -1, "");
    else if (is("guest-fsfreeze-freeze")) freeze();
    else if (is("guest-fsfreeze-thaw")) thaw();
    else if (is("guest-fsfreeze-status")) reply(frozen ? "\"frozen\"" : "\"thawed\"", -1, "");
    else refuse("CommandNotFound", "this guest knows no such command");
    say("\n"), flush();
}

static int receive(void) { /* false if no host is at the other end, or its request is too long */
    static long have;
    long got = call(READ, 0, received + have, REQUEST_BYTES - have);
    if (got <= 0) return have = 0;
    if (received[(have += got) - 1] != '\n') return 1;
    /* The host has given up on all requests but its last. */
    received[--have] = 0;
    for (request = received + have; request > received && request[-1] != '\n';) request--;
    have = error = 0;
    serve();
    return 1;
}

void _start(void) {
    for (int value = 0; value < 64; value++) value_of_digit[DIGITS[value]] = value;
    for (;;) {
        /* A port without a host is always ready, so it is left out for a while. */
        call(POLL, watched, 1 + 2 * used, watched->file ? NO_HOST_MS : -1);
        for (long n = 0; n < 2 * used; n++)
            if (watched[1 + n].ready) drain(commands + n / 2, n % 2);
        watched->file = watched->ready && !receive() ? -1 : 0;
    }
}
