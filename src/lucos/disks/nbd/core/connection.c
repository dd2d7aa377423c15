/* The loop of one NBD connection. It only ever answers with success: all else is an event for the caller. */
#include "block_map.h"
#include "ring.h"

#include <endian.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

enum { REQUEST_MAGIC = 0x25609513, SIMPLE_MAGIC = 0x67446698, CHUNK_MAGIC = 0x668e33ef, DONE_DATA = 0x10001 };
enum { READ, WRITE, FLUSH = 3 };
enum {
    SLOTS = 32,                              /* reads in flight; QEMU sends 16 */
    SEGMENTS_MAX = RING_COMPLETIONS / 2 - 1, /* of a read */
    BATCH = 8,                               /* the client works on one batch while the next is served */
    BATCH_BYTES = 256 << 10,
    COMMIT_WRITES_MAX = 8,
    IDLE_MS = 1000, /* then the buffers are released */
};
/* Beside `enum event`: what became of the request at the front of the inbox. */
enum { SERVED = 100, INCOMPLETE, NO_SLOT, FLUSH_DUE };

#define BUFFERS_BYTES ((size_t)SLOTS * READ_MAX_BYTES)
#define SOCKET_READY UINT64_MAX /* the tag of a completion that is no read */
/* Waking a thread takes as long as a read from NVMe. So the loop polls, if its last wait was this short. */
#define POLL_S 100e-6
/* It stops for a while if other threads took its CPU this often within a sample of waits. */
enum { SAMPLE_WAITS = 32, PREEMPTIONS_MAX = 8 };
#define CROWDED_S 0.05
#define BIT(index) (UINT32_C(1) << (index))

struct __attribute__((packed)) request {
    uint32_t magic, command;
    uint64_t cookie, offset;
    uint32_t length;
};

/* A simple reply ends after the cookie. */
struct __attribute__((packed)) reply {
    uint32_t magic, kind;
    uint64_t cookie;
    uint32_t length;
    uint64_t offset;
};

struct slot {
    struct request request;
    uint64_t generation;
    double began_s;
    unsigned segments; /* in flight */
    bool failed;
};

struct connection {
    int socket;
    struct cursor *cursor;
    uint8_t *inbox, *buffers;
    bool structured, writable;
    bool ended;      /* the client sends no more */
    bool watching;   /* the ring will report when the socket is readable */
    bool polling[3]; /* when it waits for the client, for the drive, and for another thread */
    bool buffers_used;
    unsigned sampled_waits;
    long preemptions;
    double received_s, crowded_until_s;
    pthread_mutex_t sending;
    struct ring ring;
    uint32_t reading, answered, failed; /* sets of slots */
    struct slot slots[SLOTS];
    unsigned reply_count, part_count;
    struct reply replies[SLOTS + BATCH];
    struct iovec parts[2 * SLOTS + BATCH];
};

static uint8_t *buffer_of(struct connection *c, unsigned slot)
{
    return c->buffers + (size_t)slot * READ_MAX_BYTES;
}

/* --- Replies --- */

void connection_lock(struct connection *c)
{
    pthread_mutex_lock(&c->sending);
}

void connection_unlock(struct connection *c)
{
    pthread_mutex_unlock(&c->sending);
}

static int send_parts(struct connection *c, struct iovec *parts, size_t count)
{
    int error = 0;
    connection_lock(c);
    while (count && !error) {
        ssize_t sent = sendmsg(c->socket, &(struct msghdr){.msg_iov = parts, .msg_iovlen = count}, MSG_NOSIGNAL);
        if (sent < 0) {
            error = errno == EINTR ? 0 : -errno;
            continue;
        }
        for (; count && (size_t)sent >= parts->iov_len; parts++, count--)
            sent -= parts->iov_len;
        if (count)
            *parts = (struct iovec){(uint8_t *)parts->iov_base + sent, parts->iov_len - sent};
    }
    connection_unlock(c);
    return error;
}

int connection_send(struct connection *c, const void *data, size_t size_bytes)
{
    return send_parts(c, &(struct iovec){(void *)data, size_bytes}, 1);
}

static int send_replies(struct connection *c)
{
    unsigned count = c->part_count;
    c->reply_count = c->part_count = c->answered = 0;
    return count ? send_parts(c, c->parts, count) : 0;
}

static void queue_reply(struct connection *c, struct request request, uint8_t *data)
{
    bool chunk = data && c->structured;
    struct reply *reply = &c->replies[c->reply_count++];
    *reply = (struct reply){htobe32(chunk ? CHUNK_MAGIC : SIMPLE_MAGIC), htobe32(chunk ? DONE_DATA : 0),
                            htobe64(request.cookie), htobe32(request.length + 8), htobe64(request.offset)};
    c->parts[c->part_count++] = (struct iovec){reply, chunk ? sizeof *reply : offsetof(struct reply, length)};
    if (data)
        c->parts[c->part_count++] = (struct iovec){data, request.length};
}

/* --- Reads --- */

static void finish_read(struct connection *c, unsigned index)
{
    struct slot *slot = &c->slots[index];
    c->reading &= ~BIT(index);
    /* Since map_clear, the files may have lost the blocks. */
    if (slot->failed || slot->generation != map_generation(c->cursor->map)) {
        c->failed |= BIT(index);
    } else {
        c->answered |= BIT(index);
        queue_reply(c, slot->request, buffer_of(c, index));
    }
}

static int start_read(struct connection *c, struct request request)
{
    struct map *map = c->cursor->map;
    uint32_t unused = ~(c->reading | c->answered | c->failed);
    if (!unused || c->ring.queued + c->ring.running > SEGMENTS_MAX)
        return NO_SLOT;
    struct segment segments[SEGMENTS_MAX];
    unsigned count = map_locate(map, request.offset, request.length, segments, SEGMENTS_MAX, c->received_s);
    if (!count)
        return EVENT_MISS;
    unsigned index = __builtin_ctz(unused);
    struct slot *slot = &c->slots[index];
    *slot = (struct slot){.request = request, .generation = map_generation(map), .began_s = c->received_s};
    c->reading |= BIT(index);
    c->buffers_used = c->cursor->mixed = true;
    for (uint32_t at = 0, done = 0; at < count; done += segments[at++].size_bytes) {
        uint8_t *into = buffer_of(c, index) + done;
        uint64_t offset = request.offset + done, size_bytes = segments[at].size_bytes;
        bool cached;
        int fd = map_reader(map, segments[at], offset, into, &cached);
        if (cached) {
            slot->failed |= pread(fd, into, size_bytes, offset) != (ssize_t)size_bytes;
            continue;
        }
        struct io_uring_sqe read = {.opcode = IORING_OP_READ, .fd = fd, .off = offset, .addr = (uintptr_t)into,
                                    .len = size_bytes, .user_data = size_bytes * SLOTS + index};
        slot->segments++;
        int error = ring_queue(&c->ring, &read);
        if (error)
            return error;
    }
    if (!slot->segments)
        finish_read(c, index);
    return SERVED;
}

static int take_completions(struct connection *c, bool wait)
{
    int error = wait || ring_ready(&c->ring) ? ring_collect(&c->ring, wait) : 0;
    for (struct io_uring_cqe done; ring_take(&c->ring, &done);) {
        if (done.user_data == SOCKET_READY) {
            c->watching = false;
            continue;
        }
        struct slot *slot = &c->slots[done.user_data % SLOTS];
        slot->failed |= done.res != (int32_t)(done.user_data / SLOTS);
        if (!--slot->segments)
            finish_read(c, done.user_data % SLOTS);
    }
    return error;
}

static int report_failed_read(struct connection *c)
{
    struct request request = c->slots[__builtin_ctz(c->failed)].request;
    c->failed &= c->failed - 1;
    c->cursor->failed.cookie = request.cookie;
    c->cursor->failed.offset = request.offset;
    c->cursor->failed.length = request.length;
    return EVENT_READ_FAILED;
}

/* --- Requests --- */

static struct request parse(const uint8_t *bytes)
{
    struct request wire;
    memcpy(&wire, bytes, sizeof wire);
    return (struct request){be32toh(wire.magic), be32toh(wire.command), be64toh(wire.cookie), be64toh(wire.offset),
                            be32toh(wire.length)};
}

static int overwrite(struct connection *c, struct request request, const uint8_t *data)
{
    if (log_is_full(map_log(c->cursor->map)))
        return EVENT_NOTES_FULL;
    if (!map_write(c->cursor->map, request.offset, data, request.length, c->received_s))
        return EVENT_MISS;
    c->cursor->writes++;
    queue_reply(c, request, NULL);
    return SERVED;
}

static int serve_one(struct connection *c, size_t *served_bytes)
{
    struct cursor *cursor = c->cursor;
    if (cursor->end - cursor->begin < REQUEST_BYTES)
        return INCOMPLETE;
    struct request request = parse(c->inbox + cursor->begin);
    bool reads = request.command == READ && request.length <= READ_MAX_BYTES;
    bool writes = request.command == WRITE && request.length < SMALL_BYTES;
    uint32_t size_bytes = REQUEST_BYTES + (writes ? request.length : 0);
    if (request.magic != REQUEST_MAGIC)
        return EVENT_REQUEST;
    if (cursor->end - cursor->begin < size_bytes)
        return INCOMPLETE;
    if (c->received_s > cursor->until_s)
        return EVENT_TURN;
    bool retry = cursor->retry;
    cursor->retry = false;
    if (request.command == FLUSH)
        return FLUSH_DUE;
    if (!(reads || (writes && c->writable)) || !cursor->map
        || !map_contains(cursor->map, request.offset, request.length))
        return EVENT_REQUEST;
    int outcome = reads ? start_read(c, request) : overwrite(c, request, c->inbox + cursor->begin + REQUEST_BYTES);
    if (outcome == SERVED) {
        cursor->begin += size_bytes;
        *served_bytes += request.length;
    }
    return outcome == EVENT_MISS && retry ? EVENT_REQUEST : outcome;
}

/* The map stays locked until the kernel has the reads, as map_clear closes their descriptors. */
static int serve_batch(struct connection *c)
{
    struct map *map = c->cursor->map;
    size_t served_bytes = 0;
    if (!map || c->cursor->begin == c->cursor->end)
        return serve_one(c, &served_bytes);
    int outcome = SERVED;
    map_lock(map);
    for (unsigned count = 0; outcome == SERVED && count < BATCH && served_bytes < BATCH_BYTES; count++)
        outcome = serve_one(c, &served_bytes);
    int error = outcome < 0 ? outcome : ring_submit(&c->ring);
    map_unlock(map);
    return error ? error : outcome;
}

/* A flush blocks this thread, so the caller gets each one beside which other requests may come. */
static int flush(struct connection *c)
{
    struct cursor *cursor = c->cursor;
    bool alone = !cursor->mixed && cursor->begin + REQUEST_BYTES == cursor->end;
    bool awaited = alone && cursor->writes && cursor->writes <= COMMIT_WRITES_MAX;
    cursor->writes = cursor->mixed = 0;
    if (!awaited || !map_flush(cursor->map))
        return EVENT_REQUEST;
    queue_reply(c, parse(c->inbox + cursor->begin), NULL);
    cursor->begin += REQUEST_BYTES;
    return SERVED;
}

/* --- Waiting --- */

/* Returns 1 if data or the end has come, 0 if not. The inbox has less than a request. */
static int receive(struct connection *c)
{
    struct cursor *cursor = c->cursor;
    if (cursor->begin) {
        memmove(c->inbox, c->inbox + cursor->begin, cursor->end - cursor->begin);
        cursor->end -= cursor->begin;
        cursor->begin = 0;
    }
    size_t wanted = cursor->header_only && !cursor->end ? REQUEST_BYTES : INBOX_BYTES - cursor->end;
    ssize_t received = recv(c->socket, c->inbox + cursor->end, wanted, MSG_DONTWAIT);
    if (received < 0)
        return errno == EAGAIN || errno == EINTR ? 0 : -errno;
    cursor->end += received;
    cursor->header_only = cursor->offloaded = false;
    c->ended = !received;
    c->received_s = now_s();
    return 1;
}

static int sleep_idle(struct connection *c)
{
    int ready = poll(&(struct pollfd){.fd = c->socket, .events = POLLIN}, 1, c->buffers_used ? IDLE_MS : -1);
    if (!ready) {
        pages_release(c->buffers, BUFFERS_BYTES);
        c->buffers_used = false;
    }
    return ready < 0 && errno != EINTR ? -errno : 0;
}

static int sleep_reading(struct connection *c)
{
    if (!c->watching) {
        struct io_uring_sqe watch = {.opcode = IORING_OP_POLL_ADD, .fd = c->socket, .poll_events = POLLIN,
                                     .user_data = SOCKET_READY};
        int error = ring_queue(&c->ring, &watch);
        if (error || (error = ring_submit(&c->ring)))
            return error;
        c->watching = true;
    }
    return ring_collect(&c->ring, true);
}

static long preemptions(void)
{
    struct rusage usage;
    return getrusage(RUSAGE_THREAD, &usage) ? 0 : usage.ru_nivcsw;
}

static bool has_spare_cpu(struct connection *c, double time_s)
{
    if (time_s < c->crowded_until_s)
        return false;
    if (c->sampled_waits == 0)
        c->preemptions = preemptions();
    c->sampled_waits = (c->sampled_waits + 1) % SAMPLE_WAITS;
    if (c->sampled_waits == 0 && preemptions() - c->preemptions > PREEMPTIONS_MAX)
        c->crowded_until_s = time_s + CROWDED_S;
    return true;
}

/* Waits for more from the client, or for a completion. */
static int await_work(struct connection *c)
{
    bool *polling = &c->polling[c->reading ? 1 : c->cursor->offloaded ? 2 : 0];
    double until_s = now_s() + POLL_S;
    int result = receive(c);
    if (result)
        return result;
    *polling = *polling && has_spare_cpu(c, until_s);
    while (!result) {
        if (*polling && now_s() < until_s)
            sched_yield();
        else if ((result = c->reading ? sleep_reading(c) : sleep_idle(c)))
            break;
        if (c->reading && ring_ready(&c->ring))
            break;
        result = receive(c);
    }
    *polling = now_s() < until_s;
    return result;
}

static void publish_oldest(struct connection *c, bool serving)
{
    double oldest_s = serving || c->reading ? c->received_s : 0;
    for (uint32_t left = c->reading; left; left &= left - 1)
        if (c->slots[__builtin_ctz(left)].began_s < oldest_s)
            oldest_s = c->slots[__builtin_ctz(left)].began_s;
    __atomic_store(&c->cursor->oldest_s, &oldest_s, __ATOMIC_RELAXED);
}

int connection_run(struct connection *c)
{
    if (c->cursor->begin > c->cursor->end || c->cursor->end > INBOX_BYTES)
        return -EINVAL;
    c->cursor->mixed |= c->reading != 0;
    for (;;) {
        publish_oldest(c, true);
        if (c->failed)
            return report_failed_read(c);
        int outcome = serve_batch(c), error;
        if (outcome < 0)
            return outcome;
        if ((error = take_completions(c, false)))
            return error;
        bool freed = c->answered || c->failed;
        if ((error = send_replies(c)))
            return error;
        if (outcome == FLUSH_DUE && (outcome = flush(c)) == SERVED && (error = send_replies(c)))
            return error;
        if (outcome < SERVED)
            return outcome;
        if (outcome == SERVED || freed)
            continue;
        publish_oldest(c, false);
        if (outcome == INCOMPLETE && !c->ended && !c->cursor->draining)
            error = await_work(c);
        else if (c->reading)
            error = ring_collect(&c->ring, true);
        else
            return c->ended ? EVENT_END : EVENT_DRAINED;
        if (error < 0)
            return error;
    }
}

struct connection *connection_new(int socket, struct cursor *cursor, uint8_t *inbox, bool structured, bool writable)
{
    struct connection *c = malloc(sizeof *c);
    if (!c)
        return NULL;
    *c = (struct connection){.socket = socket, .cursor = cursor, .inbox = inbox, .buffers = pages_new(BUFFERS_BYTES),
                             .structured = structured, .writable = writable, .sending = PTHREAD_MUTEX_INITIALIZER};
    int error = c->buffers ? ring_open(&c->ring) : -ENOMEM;
    if (!error)
        return c;
    pages_free(c->buffers, BUFFERS_BYTES);
    free(c);
    errno = -error;
    return NULL;
}

void connection_free(struct connection *c)
{
    int error = 0;
    while (!error && c->ring.running > c->watching)
        error = take_completions(c, true);
    ring_close(&c->ring);
    if (!error) /* or the kernel may still write to them */
        pages_free(c->buffers, BUFFERS_BYTES);
    free(c);
}
