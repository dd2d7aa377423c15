/* The compiled core. library.py declares the same functions for Python. Failures are negative errnos. */
#pragma once
#define _GNU_SOURCE
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define EXPORTED __attribute__((visibility("default")))

enum {
    BLOCKS = 64, /* of a chunk */
    NOTES_MAX = 512,
    REQUEST_BYTES = 28,
    INBOX_BYTES = REQUEST_BYTES + (256 << 10),
    SMALL_BYTES = 64 << 10, /* Python splices longer writes, which saves a copy */
    READ_MAX_BYTES = 4 << 20,
};

/* A disk's block map: a cache of which file has each block, and which blocks may be overwritten. Thread-safe. */
struct map;

struct note {
    uint64_t begin, end;
};

EXPORTED struct map *map_new(uint64_t size_bytes, unsigned chunk_shift);
EXPORTED void map_free(struct map *);
/* Returns the file's number, from 1. The map uses descriptors of its own, until map_clear. */
EXPORTED int map_add_file(struct map *, int fd);
/* `touched[chunk]` gets the time of each access, until map_clear. */
EXPORTED void map_track(struct map *, double *touched);
/* `places` has `count` pairs of a file's number and a mask of blocks; the first pair that has a block counts.
 * With `writable`, the blocks of the first pair may be overwritten. */
EXPORTED void map_set(struct map *, uint64_t chunk, const uint64_t *places, unsigned count, bool writable);
/* For reads only, sets those of `chunks` chunks from `first` on that have no entry. `rows` has `count` rows,
 * each a file's number and a mask for each chunk. */
EXPORTED void map_prefill(struct map *, uint64_t first, unsigned chunks, const uint64_t *rows, unsigned count);
/* Returns when no write is running. */
EXPORTED void map_revoke_writes(struct map *);
/* Forgets all blocks and files. Reads in flight become EVENT_READ_FAILED. */
EXPORTED void map_clear(struct map *);
/* Moves up to NOTES_MAX completed writes to `into`, and returns their number. */
EXPORTED unsigned map_take_notes(struct map *, struct note *into);

/* Why connection_run returned. */
enum event {
    EVENT_MISS,        /* the map lacks the request at `begin`: fill it and set `retry`, or serve the request */
    EVENT_REQUEST,     /* serve the request at `begin`; a small write has all its data in the inbox */
    EVENT_READ_FAILED, /* serve the read `failed` */
    EVENT_NOTES_FULL,  /* call map_take_notes */
    EVENT_TURN,        /* a request has come after `until_s` */
    EVENT_DRAINED,     /* `draining` is set, and all requests that the core has received are answered */
    EVENT_END,         /* the client has closed its side, and all reads are answered */
};

/* The part of a connection that its caller uses between calls. Times are CLOCK_MONOTONIC. */
struct cursor {
    struct map *map; /* may be NULL at first, and is set once */
    double until_s;
    double oldest_s; /* when the oldest unanswered request came; 0 without one */
    struct {
        uint64_t cookie, offset, length;
    } failed;
    uint32_t begin, end; /* of the unserved bytes in the inbox */
    uint32_t writes;     /* counts those that the core has served */
    bool mixed;          /* gets set by reads */
    bool retry, draining;
    bool offloaded;   /* another thread serves the last request */
    bool header_only; /* the next receive takes one header: a long write may follow */
};

/* One thread creates, runs and frees a connection. Any thread may send. */
struct connection;

/* Returns NULL and sets errno on failure. The socket is blocking, and `inbox` has INBOX_BYTES. */
EXPORTED struct connection *connection_new(int socket, struct cursor *, uint8_t *inbox, bool structured,
                                           bool writable);
EXPORTED void connection_free(struct connection *);
EXPORTED int connection_run(struct connection *);
EXPORTED int connection_send(struct connection *, const void *data, size_t size_bytes);
/* Between these two, only the caller writes to the socket. */
EXPORTED void connection_lock(struct connection *);
EXPORTED void connection_unlock(struct connection *);
