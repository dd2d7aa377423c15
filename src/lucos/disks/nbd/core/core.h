/* The compiled core. library.py declares the same functions for Python. Failures are negative errnos. */
#pragma once
#define _GNU_SOURCE
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

#define EXPORTED __attribute__((visibility("default")))

enum {
    BLOCKS = 64, /* of a chunk */
    NOTES_MAX = 512,
    REQUEST_BYTES = 28,
    INBOX_BYTES = REQUEST_BYTES + (256 << 10),
    SMALL_BYTES = 64 << 10, /* Python splices longer writes, which saves a copy */
    READ_MAX_BYTES = 4 << 20,
    CHANGES_MAX_BYTES = 384 << 10,
    KEY_MAX_BYTES = 128,
};

/* pwrite and fdatasync, unless a test simulates the drive. */
EXPORTED extern ssize_t (*drive_write)(int, const void *, size_t, off_t);
EXPORTED extern int (*drive_sync)(int);

/* A disk's block map: a cache of which file has each block, and which blocks may be overwritten. Thread-safe. */
struct map;

struct note {
    uint64_t begin, end;
};

EXPORTED struct map *map_new(uint64_t size_bytes, unsigned chunk_shift);
EXPORTED void map_free(struct map *);
/* Returns the file's number, from 1. The map uses descriptors of its own, until map_clear. */
EXPORTED int map_add_file(struct map *, int fd, bool direct);
/* `touched[chunk]` gets the time of each access, until map_clear. */
EXPORTED void map_track(struct map *, double *touched);
/* `places` has `count` pairs of a file's number and a mask of blocks; the first pair that has a block counts.
 * With `writable`, the blocks of the first pair may be overwritten. */
EXPORTED void map_set(struct map *, uint64_t chunk, const uint64_t *places, unsigned count, bool writable);
/* As map_set for `chunks` chunks from `first` on; unless `writable`, only for those without an entry.
 * `rows` has `count` rows, each a file's number and a mask for each chunk. */
EXPORTED void map_prefill(struct map *, uint64_t first, unsigned chunks, const uint64_t *rows, unsigned count,
                          bool writable);
/* Returns when no write is running. */
EXPORTED void map_revoke_writes(struct map *);
/* Forgets all blocks and files. Reads in flight become EVENT_READ_FAILED. */
EXPORTED void map_clear(struct map *);

/* Completed writes, oldest first. */
struct writes {
    uint8_t changes[CHANGES_MAX_BYTES]; /* a replica's batch, with the whole blocks of each note */
    struct note notes[NOTES_MAX];
    uint32_t changes_bytes, note_count;
    int sync_error; /* the errno of a failed flush of them */
};

/* Has map_take_writes return the change of each write. Call it while the core has no writes. */
EXPORTED void map_set_replicated(struct map *, bool);
/* Revokes flushes, and moves the writes that the core has not flushed. Unless the disk is replicated, they have
 * changes only after a `sync_error`, and the last ones may have none. */
EXPORTED void map_take_writes(struct map *, struct writes *into);

/* A connection of a session between a disk and its replica. */
struct channel {
    int socket; /* non-blocking */
    void *ssl;  /* NULL without TLS */
    struct {
        int (*transfer[3])(void *, void *, int); /* SSL_peek, SSL_read, SSL_write */
        int (*get_error)(void *, int);
        void (*clear_errors)(void);
    } openssl;
    char key[KEY_MAX_BYTES];
    uint16_t key_bytes;
    uint64_t number; /* of the last batch that the primary has sent, or that the replica has confirmed */
    bool unanswered, broken;
};

/* Both return the bytes moved, which are fewer after a silence or a failure. */
EXPORTED size_t channel_read(struct channel *, void *into, size_t size_bytes, int silence_ms);
EXPORTED size_t channel_write(struct channel *, const void *data, size_t size_bytes, int silence_ms);

/* Lets the core flush `fd`, and `replica` unless NULL. All writes but the core's own must be durable on both.
 * The grant ends at `until_s`, after a failure, and after a flush that took `slow_s`. */
EXPORTED void map_grant_flushes(struct map *, int fd, struct channel *replica, double until_s, double slow_s);
/* Returns when no flush is running. */
EXPORTED void map_revoke_flushes(struct map *);
/* Returns whether all earlier writes are durable. If not, the caller takes them and flushes. */
EXPORTED bool map_flush(struct map *);

struct batch {
    uint64_t size_bytes, read_bytes, applied_bytes;
};

/* Applies changes while they are small overwrites that the map allows. Returns their bytes. */
EXPORTED size_t replica_apply(struct map *, const uint8_t *changes, size_t size_bytes, bool *log_full);
/* Applies, flushes and confirms batches until a pause, any other frame, or `stop`. If the channel is then
 * `unanswered`, the caller completes the batch `last` in `buffer`. */
EXPORTED void replica_serve(struct map *, struct channel *primary, const bool *stop, uint8_t *buffer,
                            size_t buffer_bytes, struct batch *last);

/* Why connection_run returned. */
enum event {
    EVENT_MISS,        /* the map lacks the request at `begin`: fill it and set `retry`, or serve the request */
    EVENT_REQUEST,     /* serve the request at `begin`; a small write has all its data in the inbox */
    EVENT_READ_FAILED, /* serve the read `failed` */
    EVENT_NOTES_FULL,  /* call map_take_writes */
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
    uint32_t writes;     /* counts those that the core has served since the last flush */
    bool mixed;          /* other requests have come since the last flush */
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
