#include "block_map.h"

#include <endian.h>
#include <errno.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

enum {
    FULL_BYTES = CHANGES_MAX_BYTES - 2 * SMALL_BYTES,
    SEND_MS = 20000, /* STALLED_S of the protocol: a batch that is partly sent cannot be handed to Python */
    ANSWER_MS = 250, /* then Python repeats the flush, and decides how long to wait */
};

int (*drive_sync)(int) = fdatasync;

bool log_is_full(const struct write_log *log)
{
    return log->pending.note_count == NOTES_MAX || (log->replicated && log->pending.changes_bytes >= FULL_BYTES);
}

bool log_has_room(const struct write_log *log, struct note blocks)
{
    return sizeof(struct change) + blocks.end - blocks.begin <= CHANGES_MAX_BYTES - log->pending.changes_bytes;
}

/* After a failed write-back the file lacks unflushed writes, so these come from the log. */
static bool read_blocks(const struct writes *pending, int fd, struct note blocks, uint8_t *into)
{
    if (pread(fd, into, blocks.end - blocks.begin, blocks.begin) != (ssize_t)(blocks.end - blocks.begin))
        return false;
    const uint8_t *next = pending->changes;
    for (const struct note *note = pending->notes; note != pending->notes + pending->note_count; note++) {
        const struct change *change = (const struct change *)next;
        const uint8_t *data = next + sizeof *change;
        uint64_t begin = MAX(note->begin, blocks.begin), end = MIN(note->end, blocks.end);
        if (begin < end)
            memcpy(into + (begin - blocks.begin), data + (begin - be64toh(change->offset)), end - begin);
        next = data + be32toh(change->size_bytes);
    }
    return true;
}

static bool add_change(struct write_log *log, int fd, struct note write, struct note blocks, const void *data)
{
    size_t size_bytes = blocks.end - blocks.begin;
    struct change change = {CHANGE_DATA, htobe64(blocks.begin), htobe32(size_bytes)};
    if (log->change_count != log->pending.note_count || !log_has_room(log, blocks))
        return false;
    uint8_t *into = log->pending.changes + log->pending.changes_bytes;
    memcpy(into, &change, sizeof change);
    if (size_bytes != write.end - write.begin && !read_blocks(&log->pending, fd, blocks, into + sizeof change))
        return false;
    memcpy(into + sizeof change + (write.begin - blocks.begin), data, write.end - write.begin);
    log->pending.changes_bytes += sizeof change + size_bytes;
    log->change_count++;
    return true;
}

bool log_add(struct write_log *log, int fd, struct note write, struct note blocks, const void *data)
{
    bool wanted = log->replicated || log->grant.until_s;
    if (wanted && !add_change(log, fd, write, blocks, data) && log->replicated)
        return false;
    log->pending.notes[log->pending.note_count++] = write;
    log->writes++;
    return true;
}

static void drop_oldest(struct write_log *log, unsigned count, size_t size_bytes)
{
    struct writes *pending = &log->pending;
    log->change_count -= count;
    pending->note_count -= count;
    pending->changes_bytes -= size_bytes;
    memmove(pending->notes, pending->notes + count, pending->note_count * sizeof *pending->notes);
    memmove(pending->changes, pending->changes + size_bytes, pending->changes_bytes);
}

void map_set_replicated(struct map *map, bool replicated)
{
    map_lock(map);
    map_log(map)->replicated = replicated;
    map_unlock(map);
}

void map_take_writes(struct map *map, struct writes *into)
{
    struct write_log *log = map_log(map);
    struct writes *pending = &log->pending;
    map_revoke_flushes(map);
    map_lock(map);
    into->note_count = pending->note_count;
    into->sync_error = pending->sync_error;
    into->changes_bytes = log->replicated || pending->sync_error ? pending->changes_bytes : 0;
    memcpy(into->notes, pending->notes, into->note_count * sizeof *into->notes);
    memcpy(into->changes, pending->changes, into->changes_bytes);
    log->change_count = pending->note_count = pending->changes_bytes = pending->sync_error = 0;
    map_unlock(map);
}

/* --- Flushes --- */

void map_grant_flushes(struct map *map, int fd, struct channel *replica, double until_s, double slow_s)
{
    map_lock(map);
    map_log(map)->grant = (struct flush_grant){fd, replica, until_s, slow_s};
    map_unlock(map);
}

void map_revoke_flushes(struct map *map)
{
    map_grant_flushes(map, -1, NULL, 0, 0);
    pthread_mutex_lock(&map_log(map)->flushing);
    pthread_mutex_unlock(&map_log(map)->flushing);
}

static bool send_batch(struct write_log *log, struct channel *replica, size_t size_bytes)
{
    uint8_t *begin = (uint8_t *)log + offsetof(struct write_log, pending.changes) - head_bytes(replica);
    channel_next_head(replica, size_bytes, begin);
    replica->number++;
    replica->unanswered = true;
    size_bytes += head_bytes(replica);
    if (channel_write(replica, begin, size_bytes, SEND_MS) != size_bytes)
        replica->broken = true;
    return !replica->broken;
}

static bool is_confirmed(struct channel *replica)
{
    struct frame answer, ok = {.code = ANSWER_OK};
    if (channel_read(replica, &answer, sizeof answer, ANSWER_MS) == sizeof answer && !memcmp(&answer, &ok, sizeof ok))
        replica->unanswered = false;
    return !replica->unanswered;
}

/* Is called with both locks, and releases the map's while it waits. Writers only append meanwhile. */
static bool flush_pending(struct map *map, double began_s)
{
    struct write_log *log = map_log(map);
    struct flush_grant grant = log->grant;
    unsigned count = log->pending.note_count;
    size_t size_bytes = log->pending.changes_bytes;
    map_unlock(map);
    bool sent = !grant.replica || send_batch(log, grant.replica, size_bytes);
    int error = sent && drive_sync(grant.fd) ? errno : 0;
    bool done = sent && (!grant.replica || is_confirmed(grant.replica)) && !error;
    map_lock(map);
    log->pending.sync_error = error;
    if (done)
        drop_oldest(log, count, size_bytes);
    if (!done || now_s() - began_s > grant.slow_s)
        log->grant.until_s = 0;
    return done;
}

bool map_flush(struct map *map)
{
    struct write_log *log = map_log(map);
    map_lock(map);
    uint64_t wanted = log->writes;
    map_unlock(map);
    pthread_mutex_lock(&log->flushing);
    map_lock(map);
    double began_s = now_s();
    bool granted = began_s < log->grant.until_s && log->change_count == log->pending.note_count;
    /* During a grant, each write that has left the log is durable. */
    bool done = granted && (wanted <= log->writes - log->pending.note_count || flush_pending(map, began_s));
    map_unlock(map);
    pthread_mutex_unlock(&log->flushing);
    return done;
}
