/* The core's writes that neither Python nor a flush has taken yet. The map's lock guards the log. */
#pragma once
#include "channel.h"

#include <pthread.h>

struct flush_grant {
    int fd;
    struct channel *replica;
    double until_s, slow_s;
};

struct write_log {
    bool replicated;       /* each write needs its change */
    uint64_t writes;       /* ever noted */
    unsigned change_count; /* the notes from here on have no change */
    struct flush_grant grant;
    pthread_mutex_t flushing;     /* taken before the map's lock */
    uint8_t head[HEAD_MAX_BYTES]; /* directly before the changes, so that a batch is one TLS record */
    struct writes pending;
};

bool log_is_full(const struct write_log *);
bool log_has_room(const struct write_log *, struct note blocks);
/* Records a write that `fd` has got. `blocks` is the range of whole blocks around it. */
bool log_add(struct write_log *, int fd, struct note write, struct note blocks, const void *data);
