/* The replica's end of a session. It only ever confirms: all else is left to the caller. */
#include "block_map.h"

#include <endian.h>
#include <string.h>

/* The end of a session waits this long for the loop. */
enum { IDLE_MS = 20 };

size_t replica_apply(struct map *map, const uint8_t *changes, size_t size_bytes, bool *log_full)
{
    size_t done = 0;
    double time_s = now_s();
    map_lock(map);
    for (struct change change; !(*log_full = log_is_full(map_log(map))) && size_bytes - done > sizeof change;) {
        memcpy(&change, changes + done, sizeof change);
        uint64_t offset = be64toh(change.offset), length = be32toh(change.size_bytes);
        if (change.kind != CHANGE_DATA || length >= SMALL_BYTES || length > size_bytes - done - sizeof change
            || (offset | length) % map_block_bytes(map) || !map_contains(map, offset, length)
            || !map_write(map, offset, changes + done + sizeof change, length, time_s))
            break;
        done += sizeof change + length;
    }
    map_unlock(map);
    return done;
}

/* Consumes the head of the next frame only if that is the next batch, and asks for a flush. */
static bool take_head(struct channel *primary, uint64_t most_bytes, uint64_t *size_bytes)
{
    uint8_t found[HEAD_MAX_BYTES], expected[HEAD_MAX_BYTES];
    if (channel_peek(primary, found, head_bytes(primary), IDLE_MS) != head_bytes(primary))
        return false;
    *size_bytes = be64toh(((struct frame *)found)->payload_bytes);
    channel_next_head(primary, *size_bytes, expected);
    return *size_bytes <= most_bytes && !memcmp(found, expected, head_bytes(primary))
           && channel_read(primary, found, head_bytes(primary), IDLE_MS) == head_bytes(primary);
}

void replica_serve(struct map *map, struct channel *primary, const bool *stop, uint8_t *buffer, size_t buffer_bytes,
                   struct batch *last)
{
    struct frame ok = {.code = ANSWER_OK};
    bool log_full;
    while (take_head(primary, buffer_bytes, &last->size_bytes)) {
        primary->unanswered = true;
        last->applied_bytes = 0;
        last->read_bytes = channel_read(primary, buffer, last->size_bytes, IDLE_MS);
        if (last->read_bytes < last->size_bytes || __atomic_load_n(stop, __ATOMIC_SEQ_CST))
            return;
        last->applied_bytes = replica_apply(map, buffer, last->size_bytes, &log_full);
        if (last->applied_bytes < last->size_bytes || !map_flush(map))
            return;
        primary->number++;
        primary->unanswered = false;
        if (channel_write(primary, &ok, sizeof ok, IDLE_MS) < sizeof ok)
            primary->broken = true;
        if (__atomic_load_n(stop, __ATOMIC_SEQ_CST))
            return;
    }
}
