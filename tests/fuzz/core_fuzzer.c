/* libFuzzer's target for the compiled core; `make test-core` runs it.
 *
 * The input becomes a client's byte stream, and seeds a layered disk and the caller's reactions. Checked: each
 * request is answered or handed over once, a read has the right layer's data, and only allowed blocks change.
 * A replica is sent the same input as frames.
 */
#include "channel.h"

#include <assert.h>
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <unistd.h>

enum { LAYERS = 3, SIZE_BYTES = (5 << 20) - 100, WRITABLE_BYTES = 1 << 20, STREAM_BYTES = 1 << 20 };
enum { SHIFT_MIN = 12, CHUNKS_MAX = (SIZE_BYTES >> SHIFT_MIN) + 1, REQUEST_MAGIC = 0x25609513 };

struct __attribute__((packed)) header {
    uint32_t magic, command;
    uint64_t cookie, offset;
    uint32_t length;
};

static int files[LAYERS], sockets[2];
static uint8_t content[LAYERS][SIZE_BYTES], stream[STREAM_BYTES], inbox[INBOX_BYTES];
static uint64_t masks[CHUNKS_MAX][LAYERS], numbers[LAYERS];
static double touched[CHUNKS_MAX];
static size_t stream_bytes, reads, writes, notes, flushes;
static bool replicated, granted;
static unsigned seed, shift, piece_bytes;

static unsigned choose(unsigned count)
{
    return rand_r(&seed) % count;
}

static unsigned layer_at(uint64_t offset)
{
    unsigned layer = 0;
    while (layer < LAYERS && !(masks[offset >> shift][layer] >> (offset >> (shift - 6)) % BLOCKS & 1))
        layer++;
    return layer;
}

static uint64_t block_end(uint64_t offset)
{
    return (offset | ((1u << (shift - 6)) - 1)) + 1;
}

static void make_files(void)
{
    for (unsigned layer = 0; layer < LAYERS; layer++) {
        for (size_t at = 0; at < SIZE_BYTES; at++)
            content[layer][at] = choose(256);
        files[layer] = open(getenv("TMPDIR") ?: "/var/tmp", O_TMPFILE | O_RDWR, 0600);
        /* One file is short, so that reads fail. */
        assert(write(files[layer], content[layer], SIZE_BYTES - (layer == 1 ? 300000 : 0)) > 0);
        assert(!fdatasync(files[layer]));
        posix_fadvise(files[layer], 0, 0, POSIX_FADV_RANDOM);
    }
}

static void make_disk(void)
{
    shift = choose(2) ? 18 : SHIFT_MIN + choose(6);
    for (unsigned chunk = 0; chunk <= (unsigned)SIZE_BYTES >> shift; chunk++) {
        for (unsigned layer = 0; layer < LAYERS; layer++)
            masks[chunk][layer] = choose(3) ? -(uint64_t)choose(2) : seed * UINT64_C(0x9e3779b97f4a7c15);
        masks[chunk][LAYERS - 1] |= choose(30) ? UINT64_MAX : 0;
    }
    posix_fadvise(files[choose(LAYERS)], WRITABLE_BYTES, 0, POSIX_FADV_DONTNEED);
}

/* Eight bytes of input make a run of requests, or let the next bytes pass as they are. */
static void make_stream(const uint8_t *in, size_t left)
{
    size_t asked_bytes = stream_bytes = 0;
    for (; left >= 8 && stream_bytes < STREAM_BYTES - 256; in += 8, left -= 8) {
        if (in[0] == 255) {
            size_t raw = MIN(in[1], left - 8);
            memcpy(stream + stream_bytes, in + 8, raw);
            stream_bytes += raw, in += raw, left -= raw;
            continue;
        }
        uint32_t command = in[0] < 200 ? in[0] % 2 : in[0] < 240 ? 3 : in[1], unit = in[1] % 4 ? 4096 : 1;
        uint32_t length = (in[2] == 255 ? in[3] * 5 : in[3] % 18) * unit, data = command == 1 ? length : 0;
        uint64_t offset = (in[4] << 8 | in[5]) % (command ? 300 : 1290) * 4096 - (unit == 1 ? in[6] : 0);
        for (unsigned count = in[7] < 240 ? 1 : in[6] * 3; count; count--, offset += length) {
            if (stream_bytes + REQUEST_BYTES + data > STREAM_BYTES || (asked_bytes += length) > SIZE_BYTES)
                return;
            struct header header = {htobe32(REQUEST_MAGIC), htobe32(command), 7, htobe64(offset), htobe32(length)};
            memcpy(stream + stream_bytes, &header, REQUEST_BYTES);
            memset(stream + stream_bytes + REQUEST_BYTES, in[6], data);
            stream_bytes += REQUEST_BYTES + data;
        }
    }
}

/* 0 for a request at which the caller stops. */
static size_t request_bytes(const struct header *header)
{
    size_t data = be32toh(header->command) == 1 ? be32toh(header->length) : 0;
    return be32toh(header->magic) == REQUEST_MAGIC && data < SMALL_BYTES ? REQUEST_BYTES + data : 0;
}

static size_t count_requests(void)
{
    size_t count = 0;
    for (size_t at = 0, size; at + REQUEST_BYTES <= stream_bytes; at += size, count++)
        if (!(size = request_bytes((void *)(stream + at))) || at + size > stream_bytes)
            break;
    return count;
}

static void *send_stream(void *nothing)
{
    for (size_t at = 0; at < stream_bytes; at += piece_bytes)
        send(sockets[1], stream + at, MIN(piece_bytes, stream_bytes - at), MSG_NOSIGNAL);
    shutdown(sockets[1], SHUT_WR);
    return nothing;
}

static void *check_replies(void *nothing)
{
    static uint8_t data[READ_MAX_BYTES];
    struct __attribute__((packed)) { uint32_t length; uint64_t offset; } chunk;
    for (uint32_t head[4]; recv(sockets[1], head, sizeof head, MSG_WAITALL) > 0;) {
        if (be32toh(head[0]) == 0x67446698) {
            writes++;
            continue;
        }
        assert(be32toh(head[0]) == 0x668e33ef && recv(sockets[1], &chunk, 12, MSG_WAITALL) == 12);
        uint64_t begin = be64toh(chunk.offset), end = begin + be32toh(chunk.length) - 8;
        assert(end <= SIZE_BYTES && recv(sockets[1], data, end - begin, MSG_WAITALL) == (ssize_t)(end - begin));
        for (uint64_t at = begin; at < end; at = block_end(at)) {
            unsigned layer = layer_at(at);
            assert(layer < LAYERS);
            if (layer || at >= WRITABLE_BYTES)
                assert(!memcmp(data + (at - begin), content[layer] + at, MIN(block_end(at), end) - at));
        }
        reads++;
    }
    return nothing;
}

static size_t check_notes(struct map *map)
{
    static struct writes taken;
    size_t used = 0;
    map_take_writes(map, &taken);
    for (struct note *note = taken.notes; note < taken.notes + taken.note_count; note++) {
        for (uint64_t at = note->begin; at < note->end; at = block_end(at))
            assert(at < WRITABLE_BYTES && layer_at(at) == 0);
        if (replicated) {
            const struct change *change = (void *)(taken.changes + used);
            uint64_t begin = be64toh(change->offset), size_bytes = be32toh(change->size_bytes);
            assert(block_end(begin) == block_end(note->begin) && begin + size_bytes == block_end(note->end - 1));
            used += sizeof *change + size_bytes;
        }
    }
    assert(used == taken.changes_bytes || (taken.sync_error && !replicated));
    notes += taken.note_count;
    return taken.note_count;
}

static int sync_or_fail(int fd)
{
    assert(fd == files[0] && granted);
    errno = EIO;
    return choose(20) ? flushes++, 0 : -1;
}

static void reset(struct map *map)
{
    map_clear(map);
    map_track(map, touched + CHUNKS_MAX - (SIZE_BYTES >> shift) - 1);
    for (unsigned count = 0, first = choose(LAYERS); count < LAYERS; count++)
        numbers[(first + count) % LAYERS] = map_add_file(map, files[(first + count) % LAYERS], count % 2 == 0);
}

static void allow(struct map *map, uint64_t offset, uint32_t length)
{
    for (uint64_t chunk = offset >> shift; chunk <= (offset + length - 1) >> shift; chunk++) {
        uint64_t places[] = {numbers[0], masks[chunk][0], numbers[1], masks[chunk][1], numbers[2], masks[chunk][2]};
        map_set(map, chunk, places, LAYERS, chunk << shift < WRITABLE_BYTES);
    }
    uint64_t first = offset >> shift, rows[LAYERS][1 + 4] = {{numbers[0]}, {numbers[1]}, {numbers[2]}};
    for (unsigned layer = 0; layer < LAYERS; layer++)
        for (unsigned at = 0; at < 4 && first + at < CHUNKS_MAX; at++)
            rows[layer][1 + at] = masks[first + at][layer];
    if (choose(2))
        map_prefill(map, first, 4, (uint64_t *)rows, LAYERS, (first + 4) << shift <= WRITABLE_BYTES);
}

/* Plays Python. Returns the number of requests that were handed over. */
static size_t serve(struct connection *connection, struct cursor *cursor)
{
    bool stopping = false, revoked = false;
    for (size_t handed = 0;;) {
        int event = connection_run(connection);
        const struct header *header = (void *)(inbox + cursor->begin);
        assert(event >= 0 && !(revoked && check_notes(cursor->map)));
        if (event == EVENT_END || (event == EVENT_DRAINED && stopping))
            return handed;
        if (event == EVENT_MISS) {
            allow(cursor->map, be64toh(header->offset), be32toh(header->length));
            cursor->retry = true, revoked = false;
            if (granted) {
                check_notes(cursor->map);
                map_grant_flushes(cursor->map, files[0], NULL, INFINITY, INFINITY);
            }
        } else if (event == EVENT_REQUEST && request_bytes(header)) {
            cursor->begin += request_bytes(header), handed++;
            if (be32toh(header->command) == 3)
                map_flush(cursor->map);
            cursor->header_only = !choose(4);
        } else if (event == EVENT_REQUEST) {
            cursor->begin = cursor->end, stopping = cursor->draining = true;
        } else if (event == EVENT_READ_FAILED) {
            handed++;
        } else if (event == EVENT_NOTES_FULL) {
            check_notes(cursor->map);
        } else {
            cursor->draining = event == EVENT_TURN && choose(2);
            cursor->until_s = event == EVENT_TURN ? INFINITY : 0;
        }
        if (!choose(20)) {
            (choose(2) ? reset : map_revoke_writes)(cursor->map);
            check_notes(cursor->map);
            revoked = true;
        }
    }
}

/* Each 8 bytes of input make a batch of one change, and may damage a byte of its head. */
static void serve_replica(struct map *map, const uint8_t *in, size_t left)
{
    static uint8_t buffer[3 * 4096], frame[HEAD_MAX_BYTES + sizeof(struct change) + 3 * 4096];
    int ends[2];
    assert(!socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends));
    struct channel primary = {.socket = ends[0], .key = "key", .key_bytes = 3}, sender = primary;
    for (size_t head = head_bytes(&sender); left >= 8 && sender.number < 10; in += 8, left -= 8, sender.number++) {
        uint32_t offset = in[0] * 2 * 4096, length = (1 + in[1] % 3) * 4096;
        struct change change = {CHANGE_DATA, htobe64(offset), htobe32(length)};
        allow(map, offset, length);
        channel_next_head(&sender, sizeof change + length, frame);
        memcpy(frame + head, &change, sizeof change);
        frame[in[2]] ^= in[3];
        assert(write(ends[1], frame, head + sizeof change + length) > 0);
    }
    shutdown(ends[1], SHUT_WR);
    granted = true, flushes = 0;
    map_grant_flushes(map, files[0], NULL, INFINITY, INFINITY);
    struct batch last = {0};
    replica_serve(map, &primary, &(bool){false}, buffer, sizeof buffer, &last);
    ssize_t answered_bytes = read(ends[1], frame, sizeof frame);
    /* A damaged head may announce an empty batch, which needs no sync. */
    assert(MAX(answered_bytes, 0) / sizeof(struct frame) == primary.number && primary.number - flushes <= 1);
    assert(!primary.unanswered || (last.read_bytes <= last.size_bytes && last.size_bytes <= sizeof buffer));
    check_notes(map);
    close(ends[0]);
    close(ends[1]);
}

int LLVMFuzzerTestOneInput(const uint8_t *input, size_t size)
{
    if (size < sizeof seed)
        return 0;
    if (!files[0])
        make_files();
    memcpy(&seed, input, sizeof seed);
    make_disk();
    make_stream(input + sizeof seed, size - sizeof seed);
    piece_bytes = stream_bytes / (1 + choose(40)) + 1;
    reads = writes = notes = flushes = 0;
    replicated = choose(2), granted = choose(2), drive_sync = sync_or_fail;
    assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, sockets));
    struct cursor cursor = {.map = map_new(SIZE_BYTES, shift)};
    bool writable = choose(8);
    struct connection *connection = connection_new(sockets[0], &cursor, inbox, true, writable);
    assert(cursor.map && connection);
    reset(cursor.map);
    map_set_replicated(cursor.map, replicated);
    pthread_t sender, checker;
    assert(!pthread_create(&sender, NULL, send_stream, NULL) && !pthread_create(&checker, NULL, check_replies, NULL));
    size_t handed = serve(connection, &cursor);
    shutdown(sockets[0], SHUT_RDWR);
    while (recv(sockets[0], inbox, INBOX_BYTES, 0) > 0)
        continue;
    pthread_join(sender, NULL);
    pthread_join(checker, NULL);
    check_notes(cursor.map);
    assert(reads + writes + handed == count_requests() && (writable || !writes));
    assert(granted ? notes + flushes <= writes : notes == writes);
    serve_replica(cursor.map, input + sizeof seed, size - sizeof seed);
    connection_free(connection);
    map_free(cursor.map);
    close(sockets[0]);
    close(sockets[1]);
    return 0;
}
