/* Frames between hosts, as images/stores/wire.py and disks/replicas/protocol.py define them. */
#pragma once
#include "core.h"

enum { ANSWER_OK = 0, OP_REPLICA_WRITE = 61, AFTER_FLUSH = 2, CHANGE_DATA = 0 };

/* The key and the payload follow. Numbers are big-endian. */
struct __attribute__((packed)) frame {
    uint8_t code;
    uint16_t key_bytes;
    uint64_t number, after, payload_bytes;
};

/* The data follows. */
struct __attribute__((packed)) change {
    uint8_t kind;
    uint64_t offset;
    uint32_t size_bytes;
};

enum { HEAD_MAX_BYTES = sizeof(struct frame) + KEY_MAX_BYTES };

static inline size_t head_bytes(const struct channel *channel)
{
    return sizeof(struct frame) + channel->key_bytes;
}

/* Writes the frame and key of the next batch, which asks for a flush. */
void channel_next_head(const struct channel *, uint64_t payload_bytes, uint8_t *into);
/* Waits for data, and copies what has come without consuming it. */
size_t channel_peek(struct channel *, void *into, size_t size_bytes, int silence_ms);
